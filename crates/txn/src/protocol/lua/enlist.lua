-- Enters a record in the record index if it still exists. A name there without a record would make DBSIZE too small.
-- KEYS: the record, the record index. ARGV: the transaction.
return redis.call('EXISTS', KEYS[1]) == 1 and redis.call('SADD', KEYS[2], ARGV[1]) or 0

-- Notes that a resolver commits tid, so that a flush keeps the record. It is a script because a full server would refuse the command.
-- KEYS: the set of resolved transactions. ARGV: tid.
return redis.call('SADD', KEYS[1], ARGV[1])

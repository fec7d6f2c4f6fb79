-- weft tear 2
-- absent or aborted -> aborted, with the part of a record that names the participants and the keys. Such a tombstone says that this
-- participant has lost its part of a committed transaction. Versions that do not know this read no further than a tombstone's time.
-- Answers 1 if that is news, 0 if it was noted already, and -1 if the participant has its part after all.
-- KEYS: the record. ARGV: the transaction, the record's text between the time and the batch.
local state, length = state_of(KEYS[1]), redis.call('STRLEN', KEYS[1])
if state ~= 'gone' and state ~= 'aborted' then return -1 end
-- Only the coordinator knows the keys, and it may come second.
if length < 15 + #ARGV[2] then redis.call('SET', KEYS[1], '2a' .. string.format('%d', clock()) .. ARGV[2]) end
-- As in `fence.lua`.
local ledger = string.match(KEYS[1], '^(__weft:{?%w*}?)t:') .. 'r'
if type(redis.pcall('EXISTS', KEYS[1], ledger)) == 'number' then redis.pcall('SADD', ledger, ARGV[1]) end
return length > 15 and 0 or 1

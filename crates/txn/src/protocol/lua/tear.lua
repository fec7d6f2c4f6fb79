-- absent or aborted -> aborted, with the part of a record that names the participants and the keys. Such a tombstone says that this
-- participant has lost its part of a committed transaction. Versions that do not know this read no further than a tombstone's time.
-- Answers 1 if that is news, 0 if it was noted already, and -1 if the participant has its part after all.
-- KEYS: the record. ARGV: the transaction, the record's text between the time and the batch.
local clock, record = require('clock'), require('record')
local key, about = KEYS[1], ARGV[2]

local state, length = record.state_at(key), redis.call('STRLEN', key)
if state ~= 'gone' and state ~= 'aborted' then return -1 end
local tombstone = string.format('2a%d', clock.now())
-- Only the coordinator knows the keys, and it may come second.
if length < #tombstone + #about then redis.call('SET', key, tombstone .. about) end
record.enlist(key)
return length > #tombstone and 0 or 1

-- absent -> aborted, so that no prepare still under way can enter. Leaves every other state as it is, and answers the record.
-- KEYS: the record.
local clock, locks, record = require('clock'), require('locks'), require('record')
local key = KEYS[1]

if redis.call('EXISTS', key) == 0 then
  local tombstone = string.format('2a%d', clock.now())
  -- Either right will do: the other participants keep their locks until this one has answered.
  if redis.pcall('SET', key, tombstone).err then redis.call('MSET', key, tombstone) end
  locks.make_frequent(key)
  record.enlist(key)
end
return record.describe(key)

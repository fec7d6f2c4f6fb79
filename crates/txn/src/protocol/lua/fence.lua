-- absent -> aborted, so that no prepare still under way can enter. Leaves every other state as it is, and answers the record.
-- KEYS: the record.
local clock, locks, record = require('clock'), require('locks'), require('record')
local key = KEYS[1]

if redis.call('EXISTS', key) == 0 then
  redis.call('SET', key, string.format('2a%d', clock.now()))
  locks.make_frequent(key)
  record.enlist(key)
end
return record.describe(key)

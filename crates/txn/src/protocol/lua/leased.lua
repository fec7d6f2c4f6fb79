-- Answers 1 if tid has a hold here whose lease has not been over for the grace, and otherwise 0. All locks of a hold have the same lease.
-- KEYS: the list of holds. ARGV: tid, and the grace in milliseconds.
local clock = require('clock')
local tid, grace = ARGV[1], tonumber(ARGV[2])

local listed = redis.call('HGET', KEYS[1], tid)
local lock = listed and cmsgpack.unpack(listed)[1]
if not lock then return 0 end

local deadline
if redis.call('TYPE', lock).ok == 'hash' then
  deadline = redis.call('HGET', lock, tid)
else
  local owner, ends = string.match(redis.call('GET', lock) or '', '^(%S+) (%d+)$')
  deadline = owner == tid and ends
end
return deadline and tonumber(deadline) + grace > clock.now() and 1 or 0

-- Answers 1 if tid has a hold here whose lease is not over, and otherwise 0. All locks of a hold have the same lease.
-- KEYS: the list of holds. ARGV: tid.
local clock = require('clock')
local tid = ARGV[1]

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
return deadline and tonumber(deadline) > clock.now() and 1 or 0

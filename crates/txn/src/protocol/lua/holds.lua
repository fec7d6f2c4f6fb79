-- hold for a bundle of participants. Answers 1 for each participant whose locks it has taken. It stops where any key exists that could be
-- an obstacle, and leaves it to `hold.lua` to look closer.
-- ARGV: the packed fields below, then the packed parameters of `hold` for each participant.
-- `mset_args` has the packed arguments of an MSET of all the client's keys: a server checks the rights only to declared keys by itself.
local clock, rights = require('clock'), require('rights')
local call, try, decode = redis.call, redis.pcall, cmsgpack.unpack
local tid, start, lease, mset_args = decode(ARGV[1])

local now, _, clock_refusal = clock.read(start)
if not now or clock_refusal then return {} end
local may, key = redis.acl_check_cmd, rights.ANY_KEY
local may_release = may('DEL', key) and may('HDEL', key, tid) and may('GET', key) and may('SREM', key, tid)
if not may_release or not may('MSET', decode(mset_args)) then return {} end
local lease_end = string.format('%d', now + lease)
local owner = tid .. ' ' .. lease_end

-- `listed` is the packed list of the `count` locks to take, of which the first ones are `exclusive`. The remaining parameters must not
-- exist, and begin with those exclusive locks. Unpacking a list costs nearly as much as a command, so only shared locks need that.
local function hold(lock_set, holds, count, exclusive, listed, ...)
  -- The server refuses this EXISTS if the slot is elsewhere, or moves key by key.
  if try('EXISTS', ...) ~= 0 then return false end
  -- Watches of the lock set must notice new locks, even if tid has been left in it.
  if call('SADD', lock_set, tid) == 0 then
    call('SREM', lock_set, tid)
    call('SADD', lock_set, tid)
  end
  if exclusive == 1 then
    call('MSET', (...), owner)
  elseif exclusive > 1 then
    local words = { ... }
    for i = exclusive, 1, -1 do words[2 * i - 1], words[2 * i] = words[i], owner end
    call('MSET', unpack(words, 1, 2 * exclusive))
  end
  local taken = count > exclusive and decode(listed)
  for i = exclusive + 1, count do call('HSET', taken[i], tid, lease_end) end
  try('HSET', holds, tid, listed)
  return true
end

local answers = {}
for at = 2, #ARGV do
  if not hold(decode(ARGV[at])) then break end
  answers[at - 1] = 1
end
return answers

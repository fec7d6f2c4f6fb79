-- hold for a bundle of participants. Answers 1 for each participant whose locks it has taken. It stops where any key exists that could be
-- an obstacle, and leaves it to `hold.lua` to look closer.
-- If the hold `is_shared`, it takes the free locks there instead, and answers the numbers of the others, or 0 if it has taken none. Such
-- locks only keep an order, so no file needs them. A replica does, or a planned failover would fail the requests under them.
-- ARGV: the packed fields below, then the packed parameters of `hold` for each participant.
-- `mset_args` has the packed arguments of an MSET of all the client's keys: a server checks the rights only to declared keys by itself.
local clock, rights = require('clock'), require('rights')
local call, try, decode = redis.call, redis.pcall, cmsgpack.unpack
local tid, start, lease, is_shared, mset_args = decode(ARGV[1])

local now, _, clock_refusal = clock.read(start)
if not now or clock_refusal then return {} end
local may, key = redis.acl_check_cmd, rights.ANY_KEY
local may_release = may('DEL', key) and may('HDEL', key, tid) and may('GET', key) and may('SREM', key, tid)
if not may_release or mset_args and not may('MSET', decode(mset_args)) then return {} end
if is_shared then redis.set_repl(redis.REPL_REPLICA) end
local lease_end = string.format('%d', now + lease)
local owner = tid .. ' ' .. lease_end

-- `listed` is the packed list of the `count` locks to take, of which the first ones are `exclusive`. The remaining parameters begin with
-- those. Unpacking a list costs nearly as much as a command, so only shared locks need that.
local function take(lock_set, holds, count, exclusive, listed, ...)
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
end

-- Takes the locks that nothing stands in the way of, and returns the numbers of the others.
local function take_free(lock_set, holds, count, exclusive, listed, ...)
  local names = { ... }
  if try('EXISTS', unpack(names, count + 1, count + 3)) ~= 0 then return 0 end
  local owners = try('MGET', unpack(names, 1, count))
  local has_others = owners.err or call('EXISTS', unpack(names, count + 4)) ~= 0
  local own, free, free_exclusive, refused = decode(listed), {}, 0, {}
  for i = 1, count do
    if owners[i] or has_others and call('EXISTS', names[i], names[count + 3 + i]) ~= 0 then
      refused[#refused + 1] = i
    else
      free[#free + 1] = own[i]
      if i <= exclusive then free_exclusive = free_exclusive + 1 end
    end
  end
  if #free == 0 then return 0 end
  take(lock_set, holds, #free, free_exclusive, cmsgpack.pack(free), unpack(free, 1, free_exclusive))
  return refused
end

-- The remaining parameters must not exist. They are the x-lock of each key, three names that concern the whole participant, and for each
-- key its s-lock or its turnstile.
local function hold(lock_set, holds, count, exclusive, listed, ...)
  -- The server refuses each EXISTS if the slot is elsewhere, or moves key by key. Only the flush lock exists without a lock set.
  local is_empty = is_shared and try('EXISTS', lock_set, (select(count + 2, ...))) == 0
  if is_empty or try('EXISTS', ...) == 0 then
    take(lock_set, holds, count, exclusive, listed, ...)
    return 1
  end
  return is_shared and take_free(lock_set, holds, count, exclusive, listed, ...)
end

local answers = {}
for at = 2, #ARGV do
  local answer = hold(decode(ARGV[at]))
  if not answer then break end
  answers[at - 1] = answer
end
return answers

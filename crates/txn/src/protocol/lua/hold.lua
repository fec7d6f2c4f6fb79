-- Takes the locks that prepare would take and writes no record, or refuses and writes nothing.
-- KEYS and ARGV: as for prepare, without a body. If `is_held`, it renews the lease, unless one of the locks is gone.
local clock, locks = require('clock'), require('locks')
local tid, start, lease, is_held, is_frequent = cmsgpack.unpack(ARGV[1])
local lock_set, last_pair, last_blocker = cmsgpack.unpack(ARGV[2])
local names = last_blocker > 4000 and cmsgpack.unpack(ARGV[3]) or { cmsgpack.unpack(ARGV[3]) }

local now, is_in_time = clock.stamped(start)
if not is_in_time then return { 'clock' } end
if is_held or last_blocker > 4000 or redis.pcall('EXISTS', unpack(names, 1, last_blocker)) ~= 0 then
  local refusal = locks.obstacle(lock_set, names, last_pair, last_blocker, tid, is_held)
  if refusal then return refusal end
end
locks.take(lock_set, names, last_pair, last_blocker, tid, string.format('%s %d', tid, now + lease), is_held)
-- The list of holds names the locks that no record names, so that they can be counted.
redis.pcall('HSET', locks.prefix(lock_set) .. 'h', tid, cmsgpack.pack(locks.taken(names, last_pair, last_blocker)))
if is_frequent then
  locks.make_all_frequent(lock_set, names, last_pair, last_blocker)
end
return { 'held' }

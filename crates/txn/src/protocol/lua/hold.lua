-- Takes the locks that prepare would take and writes no record, or refuses. After an error, the caller releases what it may have taken.
-- KEYS and ARGV: as for prepare, without a body. If `is_held`, it renews the lease, unless one of the locks is gone.
local clock, locks, rights = require('clock'), require('locks'), require('rights')
local tid, start, lease, is_held, is_frequent = cmsgpack.unpack(ARGV[1])
local lock_set, last_pair, last_blocker = cmsgpack.unpack(ARGV[2])
local names = last_blocker > 4000 and cmsgpack.unpack(ARGV[3]) or { cmsgpack.unpack(ARGV[3]) }

local now, is_in_time = clock.stamped(start)
if not now then
  return rights.lack('TIME')
end
-- No lock is taken that could not be released.
if not is_held then
  local denial = rights.lack('DEL', lock_set) or #names > last_blocker and rights.lack('HDEL', lock_set, tid)
  if denial then return denial end
end
if not is_in_time then return { 'clock' } end
if is_held or last_blocker > 4000 or redis.pcall('EXISTS', unpack(names, 1, last_blocker)) ~= 0 then
  local refusal = locks.obstacle(lock_set, names, last_pair, last_blocker, tid, is_held)
  if refusal then return refusal end
end
local failure = locks.take(lock_set, names, last_pair, last_blocker, tid, string.format('%s %d', tid, now + lease), is_held)
if failure then return failure end
-- The list of holds names the locks that no record names, so that they can be counted.
redis.pcall('HSET', locks.prefix(lock_set) .. 'h', tid, cmsgpack.pack(locks.taken(names, last_pair, last_blocker)))
if is_frequent then
  locks.make_all_frequent(lock_set, names, last_pair, last_blocker)
end
return { 'held' }

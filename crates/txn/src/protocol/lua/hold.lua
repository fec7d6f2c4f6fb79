-- Takes the locks that prepare would take and writes no record, or refuses and writes nothing.
-- KEYS: as for prepare. ARGV: the packed fields below. If `is_held`, it renews the lease, unless one of the locks is gone.
local clock, locks = require('clock'), require('locks')
local tid, prefix, exclusive, start, lease, is_frequent, is_held = cmsgpack.unpack(ARGV[1])

local now, lease_end = clock.lease(start, lease)
if not now then return { 'clock' } end
local refusal = locks.obstacle(KEYS, prefix, exclusive, tid, is_held)
if refusal then return refusal end
locks.take(KEYS, exclusive, tid, lease_end, nil, is_held)
-- The list of holds names the locks that no record names, so that they can be counted.
redis.pcall('HSET', prefix .. 'h', tid, cmsgpack.pack(locks.taken(KEYS, exclusive)))
if is_frequent then
  locks.make_all_frequent(KEYS, exclusive)
end
return { 'held' }

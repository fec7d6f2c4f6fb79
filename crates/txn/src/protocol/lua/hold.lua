-- Takes the locks that prepare would take and writes no record, or refuses and writes nothing.
-- KEYS: as for prepare. ARGV: the packed fields below. If `is_held`, it renews the lease, unless one of the locks is gone.
local clock, locks, steps = require('clock'), require('locks'), require('steps')
local tid, prefix, exclusive, start, lease, is_frequent, is_held = cmsgpack.unpack(ARGV[1])

local now, lease_end = clock.lease(start, lease)
if not now then return { 'clock' } end
local refusal = steps.hold({ tid = tid, lease_end = lease_end, is_held = is_held }, KEYS, prefix, exclusive)
if is_frequent and not refusal then
  locks.make_all_frequent(KEYS, exclusive)
end
return refusal or { 'held' }

-- Takes the locks that prepare would take and writes no record, or refuses. After an error, the caller releases what it may have taken.
-- If `is_held`, it renews the lease, unless one of the locks is gone.
-- KEYS: as for prepare. ARGV: the packed fields below, and the packed part.
local clock, locks, rights = require('clock'), require('locks'), require('rights')
local tid, start, lease, is_held, is_frequent = cmsgpack.unpack(ARGV[1])
local part = { cmsgpack.unpack(ARGV[2]) }
-- A part that is too long for Lua's stack comes as one list.
if #part == 1 then part = part[1] end

local now, _, clock_refusal = clock.read(start)
if not now then
  return rights.check('TIME')
end
local refusal = rights.check_attempt(is_held) or clock_refusal or locks.check(part, tid, is_held)
if refusal then return refusal end

local owner = string.format('%s %d', tid, now + lease)
local failure = locks.take(part, tid, owner, is_held)
if failure then return failure end
locks.add_to_holds(part, tid)
if is_frequent then
  locks.make_all_frequent(part)
end
return { 'held' }

-- Deletes the locks of tid if it has no prepared record here: it only holds the keys, or the record was lost. It leaves the locks of a
-- record of another format. Answers the number of deleted locks, and the record as inspect does.
-- KEYS: the record, the locks that tid may have up to `last_lock`, the other keys of the step. ARGV: the packed fields below.
local record, locks = require('record'), require('locks')
local tid, prefix, last_lock = cmsgpack.unpack(ARGV[1])

local found = record.describe(KEYS[1])
return { found[1] and found[1] ~= 'prepared' and locks.unlock(KEYS, 2, last_lock, prefix, tid) or 0, found }

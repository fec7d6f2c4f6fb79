-- Deletes the locks of tid if it has no prepared record here: it only holds the keys, or the record was lost. It leaves the locks of a
-- record of another format. Answers the number of deleted locks, and the record as inspect does.
-- KEYS: as for prepare, for any of the keys that tid may have locked. ARGV: the packed fields below.
local record, steps = require('record'), require('steps')
local tid, prefix = cmsgpack.unpack(ARGV[1])

local found = record.describe(KEYS[1])
return { found[1] and found[1] ~= 'prepared' and steps.unlock(KEYS, prefix, tid) or 0, found }

-- prepared -> gone. Leaves every other state as it is. KEYS: as for commit. ARGV: the packed fields below.
local steps = require('steps')
local tid, _, exclusive = cmsgpack.unpack(ARGV[1])

return steps.abort(KEYS, exclusive, tid)

-- abort for a bundle of slots. Answers 1 for each slot whose record is gone now, and 0 where it has changed nothing.
-- ARGV: tid, packed; then the packed fields of each slot.
local steps = require('steps')
local tid = cmsgpack.unpack(ARGV[1])

local answers = {}
for at = 2, #ARGV do
  local prefix, exclusive, _, own = steps.slot(cmsgpack.unpack(ARGV[at]))
  -- No key has the prefix as its name. So the server refuses this EXISTS if the slot moves key by key, as if it is elsewhere.
  answers[at - 1] = redis.pcall('EXISTS', own[1], prefix) == 1 and steps.abort(own, exclusive, tid)[1] == 'gone' and 1 or 0
end
return answers

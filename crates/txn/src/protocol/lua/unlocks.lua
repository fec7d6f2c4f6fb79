-- unlock for a bundle of slots. Answers 1 for each slot whose locks it has released. It answers 0 and changes nothing where tid has a record,
-- or where the server refuses to tell. ARGV: tid, packed; then the packed fields of each slot.
local steps = require('steps')
local tid = cmsgpack.unpack(ARGV[1])

local answers = {}
for at = 2, #ARGV do
  local prefix, _, _, names = steps.slot(cmsgpack.unpack(ARGV[at]))
  answers[at - 1] = redis.pcall('EXISTS', names[1]) == 0 and steps.unlock(names, prefix, tid) and 1 or 0
end
return answers

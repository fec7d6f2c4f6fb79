-- hold for a bundle of slots. Answers 1 for each slot whose locks it has taken, and stops at the first refusal.
-- ARGV: the packed fields below, then those of each slot.
local clock, rights, steps = require('clock'), require('rights'), require('steps')
local tid, start, lease = cmsgpack.unpack(ARGV[1])

local now, lease_end = clock.lease(start, lease)
local attempt = { tid = tid, lease_end = lease_end }
local answers = {}
for at = 2, now and #ARGV or 0 do
  local prefix, exclusive, _, names = steps.slot(cmsgpack.unpack(ARGV[at]))
  if not rights.may_write(names) or steps.hold(attempt, names, prefix, exclusive) then break end
  answers[at - 1] = 1
end
return answers

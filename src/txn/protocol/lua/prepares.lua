-- prepare for a bundle of slots. Answers their number if it has prepared all, or else a list: 1 for each that it has prepared, 2 where a
-- key's life is too short, 3 more than the answer to an unmet condition, and otherwise 0.
-- ARGV: the packed fields below; then for each slot its packed fields and its packed batch. If `is_ordered`, it stops at the first refusal.
-- If any slot has conditions, `checks` has those of each. Likewise `witnessed` has the last parameters of `steps.lock`, packed.
local clock, rights, steps = require('clock'), require('rights'), require('steps')
local tid, start, lease, is_ordered, is_held, has_only_sets, checks, due, witnessed = cmsgpack.unpack(ARGV[1])

local now, deadline, is_late = clock.lease(start, lease, due)
-- A table grows at a cost, so this one begins with room for the usual bundle.
local answers, done, slot, lock, may_write = { 0, 0, 0, 0 }, 0, steps.slot, steps.lock, rights.may_write
for at = 2, now and not is_late and #ARGV or 0, 2 do
  local batch, prefix, exclusive, about, names = ARGV[at + 1], slot(cmsgpack.unpack(ARGV[at]))
  local is_allowed = may_write(names)
  -- SETs are committed by MSET, which is allowed by now.
  if is_allowed and not has_only_sets then
    is_allowed = not rights.batch_denial(batch)
  end
  local own, life, unmet, index, others = checks and checks[at / 2]
  if witnessed and witnessed[at / 2] then life, unmet, index, others = cmsgpack.unpack(witnessed[at / 2]) end
  local refusal = not is_allowed
    or lock(names, prefix, exclusive, tid, deadline, is_held, now, about, batch, own, false, life, unmet, index, others)
  if not refusal then
    answers[at / 2], done = 1, done + 1
  elseif is_ordered then
    break
  else
    answers[at / 2] = type(refusal) == 'number' and 3 + refusal or type(refusal) == 'table' and refusal[1] == 'short' and 2 or 0
  end
end
return 1 + 2 * done == #ARGV and done or answers

-- prepare for a bundle of slots. Answers their number if it has prepared all, or else a list with one of the codes below for each.
-- ARGV: the packed fields below; then for each slot its packed fields and its packed batch. If `is_ordered`, it stops at the first refusal.
-- If any slot has conditions, `conditions` has those of each.
local clock, rights, steps = require('clock'), require('rights'), require('steps')
local tid, start, lease, is_ordered, is_held, has_only_sets, deadline, conditions = cmsgpack.unpack(ARGV[1])
-- The answer for an unmet condition is added to UNMET.
local LEFT_OUT, PREPARED, LATE, UNMET = 0, 1, 2, 3

local now, lease_end = clock.lease(start, lease)
if not now then return {} end
local attempt = { tid = tid, lease_end = lease_end, is_held = is_held, now = now, deadline = deadline }
-- The linker would define these anew in each turn of the loop.
local read_slot, prepare, may_write = steps.slot, steps.prepare, rights.may_write

local count = (#ARGV - 1) / 2
local answers = {}
local prepared = 0
for i = 1, count do
  local prefix, exclusive, about, names = read_slot(cmsgpack.unpack(ARGV[2 * i]))
  local part = { about = about, batch = ARGV[2 * i + 1], conditions = conditions and conditions[i] }
  local refusal = not may_write(names) and { 'denied' }
  -- SETs are committed by MSET, which is allowed by now.
  if not refusal and not has_only_sets then
    refusal = rights.batch_denial(part.batch)
  end
  refusal = refusal or prepare(attempt, names, prefix, exclusive, part)
  if not refusal then
    answers[i] = PREPARED
    prepared = prepared + 1
  elseif is_ordered then
    break
  elseif type(refusal) == 'number' then
    answers[i] = UNMET + refusal
  else
    answers[i] = refusal[1] == 'late' and LATE or LEFT_OUT
  end
end
return prepared == count and count or answers

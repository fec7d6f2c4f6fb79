-- absent -> prepared: takes the locks and writes the record, or refuses and writes nothing.
-- KEYS: the record, the x-locks of all keys, their s-locks, the keys, the gate; see `lib/locks.lua`.
-- ARGV: the packed fields below, and the packed batch. If `is_held`, tid has taken the locks before, and none of them may be gone.
local clock, locks, record, rights, steps = require('clock'), require('locks'), require('record'), require('rights'), require('steps')
local tid, prefix, exclusive, start, lease, is_frequent, about, is_held, is_lone, deadline, conditions = cmsgpack.unpack(ARGV[1])
local batch = ARGV[2]

local now, lease_end = clock.lease(start, lease)
local refusal = rights.batch_denial(batch, is_lone) or not now and { 'clock' }
if not refusal then
  local attempt = { tid = tid, lease_end = lease_end, is_held = is_held, now = now, deadline = deadline }
  refusal = steps.prepare(attempt, KEYS, prefix, exclusive, { about = about, batch = batch, conditions = conditions })
end
if not refusal then
  if is_frequent then
    locks.make_all_frequent(KEYS, exclusive)
  end
  return 'prepared'
end

-- A record says more than any other refusal.
local state = record.state_at(KEYS[1])
return state and state ~= 'gone' and { state } or refusal

-- absent -> prepared: takes the locks and writes the record, or refuses and writes nothing.
-- KEYS: the record, the x-locks of all keys, their s-locks, the keys, the gate; see `lib/locks.lua`.
-- ARGV: the packed fields below, and the packed batch. If `is_held`, tid has taken the locks before, and none of them may be gone.
-- After the time `due`, another participant's key may have expired, on which the transaction depends.
local clock, locks, record, rights, steps = require('clock'), require('locks'), require('record'), require('rights'), require('steps')
local tid, prefix, exclusive, start, lease, is_frequent, about, is_held, is_lone, checks, due, life, unmet, index, others =
  cmsgpack.unpack(ARGV[1])
local batch = ARGV[2]

local now, deadline, is_late = clock.lease(start, lease, due)
local refusal = rights.batch_denial(batch, is_lone) or not now and { 'clock' }
refusal = refusal or steps.lock(KEYS, prefix, exclusive, tid, deadline, is_held, now, about, batch, checks, is_late, life, unmet, index, others)
if not refusal then
  if is_frequent then
    locks.make_all_frequent(KEYS, exclusive)
  end
  return 'prepared'
end

-- A record says more than any other refusal.
local state = record.state_at(KEYS[1])
return state and state ~= 'gone' and { state } or refusal

-- absent -> prepared: takes the locks and writes the record, or refuses and writes nothing. `prepare.rs` builds the call.
-- KEYS: the client's keys at the only participant; none for a bundle of slots.
-- ARGV: the packed fields of the attempt and of each participant; then for each participant the text of its record behind the time.
-- Answers 'prepared' if all participants are. Otherwise it answers the refusal, or for a bundle the list of all answers.
local clock, conditions, locks = require('clock'), require('conditions'), require('locks')
local record, rights = require('record'), require('rights')
local fields, decode = ARGV[1], cmsgpack.unpack_limit
local offset, tid, start, lease, is_held, is_frequent, is_ordered, deadline = decode(fields, 7)

local now, is_in_time = clock.now(start)
local head, owner = string.format('2p%d', now), string.format('%s %d', tid, now + lease)
-- The linker would define these anew in each turn of the loop.
local read, take = locks.read, locks.take
local answers = nil

for number = 1, #ARGV - 1 do
  local behind_names, lock_set, names, last_pair, last_blocker = read(fields, offset)
  local behind, probe, positions, checks = decode(fields, 3, behind_names)
  local body = ARGV[1 + number]
  local refusal = not is_in_time and { 'clock' }
  offset = behind

  -- Whatever the server would refuse at commit must be found now.
  local is_allowed = positions and (not probe or redis.acl_check_cmd('MSET', cmsgpack.unpack(probe)))
  for at = 1, is_allowed and #positions or 0, 8 do
    local count, first = struct.unpack('>I4I4', positions, at)
    local _, verdict = pcall(redis.acl_check_cmd, select(2, decode(body, count, first)))
    is_allowed = is_allowed and verdict == true
  end
  if not is_allowed then
    refusal = rights.batch_denial((record.open(head .. body))) or not KEYS[1] and { err = 'TRYAGAIN with declared keys' } or refusal
  end

  if is_held or last_blocker > 4000 or redis.pcall('EXISTS', unpack(names, 1, last_blocker)) ~= 0 then
    refusal = refusal or locks.obstacle(lock_set, names, last_pair, last_blocker, tid, is_held)
  end
  -- Conditions come after the locks: while another transaction holds a key, the key may still change.
  if checks and not refusal then
    refusal, body = conditions.check(checks, body, now, deadline)
  end
  refusal = refusal or deadline and now > deadline.due and { 'late' }

  if refusal then
    -- A record says more than any other refusal.
    local state = record.state_at(names[1])
    refusal = state and state ~= 'gone' and { state } or refusal
    if KEYS[1] then return refusal end
    answers = answers or {}
    answers[number] = refusal
    if is_ordered then break end
  else
    take(lock_set, names, last_pair, last_blocker, tid, owner, is_held, head .. body)
    -- The record names the locks now, so the list of holds does not.
    if is_held then
      redis.pcall('HDEL', locks.prefix(lock_set) .. 'h', tid)
    end
    if is_frequent then
      locks.make_all_frequent(lock_set, names, last_pair, last_blocker)
    end
  end
end

if not answers then return 'prepared' end
for number = 1, is_ordered and next(answers) or #ARGV - 1 do answers[number] = answers[number] or 'prepared' end
return answers

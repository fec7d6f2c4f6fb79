-- prepare for a bundle of slots. It takes the steps of `prepare.lua`, but reads the clock and checks the attempt's rights once for all.
-- Answers the list of their votes, or one 'prepared' for all. If `is_ordered`, it stops at the first refusal.
--
-- ARGV: the packed fields of the attempt. Then for each slot its packed part, and the body of its record.
local clock, conditions, locks, parts = require('clock'), require('conditions'), require('locks'), require('parts')
local record, rights, staged = require('record'), require('rights'), require('staged')

local tid, start, lease, is_held, is_frequent, deadline, is_native, is_get_missing, is_ordered, needs_wait, called =
  cmsgpack.unpack(ARGV[1])

local now, now_text, clock_refusal = clock.read(start)
if not now then
  return rights.check('TIME')
end
local denial = rights.check_attempt(is_held, is_native, is_get_missing)
if called and not denial then
  denial = rights.check_further(needs_wait, called)
end
if denial then return denial end

local owner = string.format('%s %d', tid, now + lease)
-- The linker would define these anew for each slot.
local check_rights, check_locks, take_locks = staged.check_rights, locks.check, locks.take

-- Returns the refusal, or nil if the slot is prepared.
local function prepare(part, body)
  local refusal = check_rights(part, body) or clock_refusal or check_locks(part, tid, is_held)
  if not refusal and part[parts.CONDITIONS] then
    refusal, body = conditions.check(part[parts.CONDITIONS], body, now, deadline)
  end
  if not refusal and deadline and now > deadline.due then
    refusal = { 'late' }
  end
  if refusal then
    return record.existing(part[parts.RECORD]) or refusal
  end

  local record_text = record.PREPARED .. now_text .. body
  local failure = take_locks(part, tid, owner, is_held, record_text)
  if failure then
    return locks.roll_back(part, tid, is_held, failure)
  end

  if is_held then
    locks.remove_from_holds(part, tid)
  end
  if is_frequent then
    locks.make_all_frequent(part)
  end
end

-- A table that grows is costly, so this one has only the refusals at first.
local votes = {}
local vote_count = 0
for at = 2, #ARGV, 2 do
  local part = { cmsgpack.unpack(ARGV[at]) }
  local refusal = prepare(part, ARGV[at + 1])
  vote_count = vote_count + 1
  if refusal then
    votes[vote_count] = refusal
    if is_ordered then break end
  end
end
if not next(votes) then return 'prepared' end

for number = 1, vote_count do votes[number] = votes[number] or 'prepared' end
return votes

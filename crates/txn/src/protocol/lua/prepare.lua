-- prepare: absent -> prepared (section 4 of docs/protocol.md). Locks a participant's keys and stores its commands in a record, or refuses
-- and leaves nothing. Each `check` returns a refusal or nil. `prepare.rs` builds the call, with the same names for its fields.
--
-- KEYS: the client's keys, and the lock set.
-- ARGV: the packed fields of the attempt, the packed part (`lib/parts.lua`), and the body of the record (`lib/record.lua`).
-- `Terms` in `protocol.rs` and `Needs` in `prepare.rs` explain the fields. Times are in milliseconds.
local clock, conditions, locks, parts = require('clock'), require('conditions'), require('locks'), require('parts')
local record, rights, staged = require('record'), require('rights'), require('staged')

local tid, start, lease, is_held, is_frequent, deadline, is_native, is_get_missing, is_watched, needs_wait, called =
  cmsgpack.unpack(ARGV[1])
local part = { cmsgpack.unpack(ARGV[2]) }
-- A part that is too long for Lua's stack comes as one list.
if #part == 1 then part = part[1] end
local body = ARGV[3]

local now, now_text, clock_refusal = clock.read(start)
if not now then
  return rights.check('TIME')
end

-- 1. Take no lock that commit or abort could not release.
local denial = rights.check_attempt(is_held, is_native, is_get_missing, is_watched)
if called and not denial then
  denial = rights.check_further(needs_wait, called)
end
if denial then return denial end

-- 2. Refuse if the server forbids a command, if the clocks are apart, or if a key is locked.
local refusal = staged.check_rights(part, body) or clock_refusal or locks.check(part, tid, is_held)

-- 3. Check the conditions and the deadline. They come after the locks, because a key that is locked may still change.
if not refusal and part[parts.CONDITIONS] then
  refusal, body = conditions.check(part[parts.CONDITIONS], body, now, deadline)
end
if not refusal and deadline and now > deadline.due then
  refusal = { 'late' }
end
if refusal then
  return record.existing(part[parts.RECORD]) or refusal
end

-- 4. Take the locks, and write the record. The record is the vote, so it comes last: it exists only if all locks do.
-- `locks.take` does both, because one MSET writes the exclusive locks and the record.
local owner = string.format('%s %d', tid, now + lease)
local record_text = record.PREPARED .. now_text .. body
local failure = locks.take(part, tid, owner, is_held, record_text)
if failure then
  return locks.roll_back(part, tid, is_held, failure)
end

if is_held then
  locks.remove_from_holds(part, tid)
end
if is_frequent then
  locks.make_all_frequent(part)
end
return 'prepared'

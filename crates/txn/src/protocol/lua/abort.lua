-- prepared -> gone: releases the locks, and deletes the record. Leaves every other state as it is. `abort.rs` builds the call.
-- KEYS: all keys of the step; none for a bundle of slots, which gets a list of answers.
-- ARGV: a packed `Release` for each participant (`lock_fields.rs`).
local locks, record = require('locks'), require('record')

-- The remaining parameters are the exclusive locks.
local function abort(tid, prefix, other_locks, ...)
  local key = prefix .. 't:' .. tid
  local state, reply = record.state_at(key)
  if reply.err then return reply end
  if state ~= 'prepared' then return { state or 'gone' } end
  if KEYS[1] and #KEYS ~= 2 + 2 * record.count_at(key) then return { err = 'ERR weft abort: these are not the keys of the record' } end
  local deleted = redis.pcall('DEL', key, ...)
  if type(deleted) == 'table' then return deleted end
  if other_locks then
    locks.release_others(tid, other_locks)
  end
  locks.leave(prefix, tid)
  return { 'gone' }
end

local answers = {}
for number = 1, #ARGV do answers[number] = abort(cmsgpack.unpack(ARGV[number])) end
return KEYS[1] and answers[1] or answers

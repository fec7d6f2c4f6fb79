-- Deletes the records that have the state `wanted`, and at least an `age` in milliseconds. It also removes missing records from the record
-- index. Answers the number of deleted records, or nil if the server has refused to read one, as in a slot that is elsewhere.
-- `forget.rs` builds the call. ARGV: the packed fields below, then for each participant the packed parameters of `forget`.
local clock, record = require('clock'), require('record')
local wanted, age, is_confirmed = cmsgpack.unpack(ARGV[1])
local try, state_at, time_at = redis.pcall, record.state_at, record.time_at
local latest = age > 0 and clock.now() - age
local deleted, is_complete = 0, true

-- The key of the record of each tid.
local function keys_of(prefix, tid, ...)
  if ... then return prefix .. 't:' .. tid, keys_of(prefix, ...) end
  return prefix .. 't:' .. tid
end

-- The remaining parameters are `count` tids.
local function forget(prefix, count, ...)
  local index = prefix .. 'r'
  -- A failover may have come since the shard has confirmed the commits. A record that it has taken back to prepared is not in the index.
  local removed = is_confirmed and try('SREM', index, ...) == count and try('DEL', keys_of(prefix, ...))
  if removed == count then
    deleted = deleted + count
    return
  end
  for _, tid in ipairs({ ... }) do
    local state, reply = state_at(prefix .. 't:' .. tid)
    local is_due = state == wanted and (not latest or tonumber(time_at(prefix .. 't:' .. tid)) <= latest)
    if is_due then deleted = deleted + redis.call('DEL', prefix .. 't:' .. tid) end
    if is_due or state == 'gone' then try('SREM', index, tid) end
    is_complete = is_complete and not reply.err
  end
end

for at = 2, #ARGV do forget(cmsgpack.unpack(ARGV[at])) end
return is_complete and deleted

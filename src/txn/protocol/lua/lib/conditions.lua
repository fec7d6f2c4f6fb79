-- The conditions of a transaction, and copies of keys that may expire before its commit (`txn/watch/expiry.rs`).
local rights = require('rights')
local conditions = {}

-- The DUMP of `key` if its `left` milliseconds are few, or false if weft could not restore it. A copy takes time in proportion to its size,
-- so a large key must expire very soon. Returns nothing for a key with more time.
function conditions.copy(key, left, soon, very_soon, room)
  local size = left < soon and (tonumber(redis.pcall('MEMORY', 'USAGE', key)) or 0)
  if not size or size > 65536 and left >= very_soon then return end
  local copy = size <= room and not rights.denial({ 'RESTORE', key, '0', '' }, 1, 4) and redis.pcall('DUMP', key)
  return type(copy) == 'string' and #copy <= room and copy
end

-- Whether `key` is a hash that may lose its last field before `time`. Any field that lives longer proves the opposite.
function conditions.may_run_empty(key, time)
  if (redis.REDIS_VERSION_NUM or 0) < 0x70400 and (redis.VALKEY_VERSION_NUM or 0) < 0x90000 then return false end
  local encoding = redis.pcall('OBJECT', 'ENCODING', key)
  if encoding ~= 'hashtable' and encoding ~= 'listpackex' and type(encoding) == 'string' then return false end
  if redis.call('TYPE', key).ok ~= 'hash' then return false end
  local field = redis.pcall('HRANDFIELD', key)
  local expiry = type(field) == 'string' and redis.pcall('HPEXPIRETIME', key, 'FIELDS', '1', field)[1] or 0
  return expiry ~= -1 and expiry < time
end

-- Returns the answer if a condition is unmet, or has found a key that expires too soon. Otherwise returns nil and the packed `batch`, with
-- revivals before its commands. `checks` is packed, because a table costs as much as a command. Each condition has eight fields:
-- - the answer if it is unmet; one more says that the key has the wrong type
-- - the key
-- - the string to compare, or else it asks whether the key exists: true if others could see its fields expire, and otherwise false
-- - whether the result must be yes
-- - the milliseconds that the key must have left, or false
-- - the three limits of a revival, or false
function conditions.check(checks, batch, now)
  local at, copied, refusal, unmet, key, value, wanted, life, soon, very_soon, room = 0, 0
  while at >= 0 do
    at, unmet, key, value, wanted, life, soon, very_soon, room = cmsgpack.unpack_limit(checks, 8, at)
    local is_in_view = value == true
    if is_in_view then value = false end
    local is_timed = batch and (life or soon)
    local found = redis.pcall(value and 'GET' or is_timed and 'PEXPIRETIME' or 'EXISTS', key)
    if type(found) == 'table' then return string.find(found.err, '^WRONGTYPE') and unmet + 1 or found end
    if (found == value or not value and found ~= 0 and found ~= -2) == not wanted then return unmet end
    local expiry = is_timed and (value and redis.call('PEXPIRETIME', key) or found)
    if is_in_view and conditions.may_run_empty(key, now + life) then refusal = { 'late' } end
    if expiry and expiry >= 0 then
      local left, copy = expiry - now, nil
      if life and left < life then refusal = { 'late' } end
      if soon and left < soon and not refusal then
        copy = conditions.copy(key, left, soon, very_soon, room - copied)
      end
      -- Without a copy, the transaction starts again until the key has expired.
      if copy == false and left < 50 then return { 'gone' } end
      if copy then
        local head = struct.pack('>BI4BI4', 0xdd, struct.unpack('>I4', batch, 2) + 1, 0xdd, 5)
        for _, word in ipairs({ '.', 'RESTORE', key, '2', copy }) do head = head .. struct.pack('>BI4', 0xdb, #word) .. word end
        batch, copied = head .. string.sub(batch, 6), copied + #copy
      end
    end
  end
  return refusal, batch
end

return conditions

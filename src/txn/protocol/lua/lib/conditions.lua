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

-- Whether `key` is a hash that may lose its last field within `life` milliseconds. Any field that lives longer proves the opposite.
-- HRANDFIELD alone would tell the type, but its errors would count in the shard's statistics as a client's.
function conditions.may_run_empty(key, now, life)
  local try = redis.pcall
  local encoding = try('OBJECT', 'ENCODING', key)
  if encoding ~= 'hashtable' and encoding ~= 'listpackex' and type(encoding) == 'string' or try('TYPE', key).ok ~= 'hash' then return end
  local field = try('HRANDFIELD', key)
  local expiry = type(field) == 'string' and try('HPEXPIRETIME', key, 'FIELDS', '1', field)[1] or 0
  return expiry ~= -1 and expiry < now + life
end

-- Returns the answer if a condition is unmet, or has found a key that expires too soon. Otherwise returns nil and the packed `batch`, with
-- revivals before its commands. `checks` is packed, because a table costs as much as a command. Each condition has six fields:
-- - the answer if it is unmet; one more says that the key has the wrong type
-- - the key
-- - the string to compare, or false if it asks whether the key exists
-- - the milliseconds that the key must have left, or false if the result must be no
-- - the first limit of a revival, and its other two packed, or false twice
function conditions.check(checks, batch, now)
  local call, at, copied, refusal, unmet, key, value, life, soon, limits = redis.call, 0, 0
  repeat
    at, unmet, key, value, life, soon, limits = cmsgpack.unpack_limit(checks, 6, at)
    local expiry = -1
    if value then
      local found = redis.pcall('GET', key)
      if found ~= value and type(found) == 'table' then return string.find(found.err, '^WRONGTYPE') and unmet + 1 or found end
      if (found == value) == not life then return unmet end
      if batch and (soon or life and life > 0) then expiry = call('PEXPIRETIME', key) end
    elseif life then
      expiry = call('PEXPIRETIME', key)
      -- A key with a revival has an exclusive lock, under which no client can tell when its server has deleted a field.
      if life > 0 and not soon and (redis.REDIS_VERSION_NUM >= 0x70400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x90000) then
        if conditions.may_run_empty(key, now, life) then refusal = { 'short' } end
      end
    elseif call('EXISTS', key) == 1 then
      return unmet
    end
    if expiry ~= -1 then
      if expiry == -2 then return unmet end
      local left = batch and expiry - now
      if life > 0 and left < life then refusal = { 'short' } end
      if left and soon and left < soon and not refusal then
        local very_soon, room = cmsgpack.unpack(limits)
        local copy = conditions.copy(key, left, soon, very_soon, room - copied)
        -- Without a copy, the transaction starts again until the key has expired.
        if copy == false and left < 50 then return { 'gone' } end
        if copy then
          local head = struct.pack('>BI4BI4', 0xdd, struct.unpack('>I4', batch, 2) + 1, 0xdd, 5)
          for _, word in ipairs({ '.', 'RESTORE', key, '2', copy }) do head = head .. struct.pack('>BI4', 0xdb, #word) .. word end
          batch, copied = head .. string.sub(batch, 6), copied + #copy
        end
      end
    end
  until at < 0
  return refusal, batch
end

return conditions

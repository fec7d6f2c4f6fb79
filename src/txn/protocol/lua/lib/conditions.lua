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

-- The answer if a condition is `unmet`, and `conditions.check` has given a `refusal` for the others or none. The lowest number decides.
function conditions.first(unmet, refusal)
  if type(refusal) == 'number' then return math.min(unmet, refusal) end
  return refusal and refusal[1] ~= 'short' and refusal or unmet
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

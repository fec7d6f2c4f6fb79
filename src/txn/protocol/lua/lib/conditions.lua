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

-- Returns the answer if a condition is unmet, or has found a key that expires too soon. Otherwise returns nil and the packed `batch`, with
-- revivals before its commands. Each condition has four fields in `checks`:
-- - the answer if it is unmet; one more says that the key has the wrong type
-- - the key
-- - the string to compare, or false to ask whether the key exists
-- - false if the result must be no; otherwise true, or packed: the milliseconds that the key must have left, and the limits of a revival
function conditions.check(checks, batch, now)
  local copied, refusal = 0, nil
  for at = 1, #checks, 4 do
    local key, value, wanted = checks[at + 1], checks[at + 2], checks[at + 3]
    local found = redis.pcall(value and 'GET' or 'EXISTS', key)
    if type(found) == 'table' then return string.find(found.err, '^WRONGTYPE') and checks[at] + 1 or found end
    if (found == (value or 1)) == not wanted then return checks[at] end
    local expiry = batch and wanted and wanted ~= true and redis.call('PEXPIRETIME', key)
    if expiry and expiry >= 0 then
      local left, life, soon, very_soon, room = expiry - now, cmsgpack.unpack(wanted)
      if life and left < life then refusal = { 'late' } end
      local copy = nil
      if soon and not refusal then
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

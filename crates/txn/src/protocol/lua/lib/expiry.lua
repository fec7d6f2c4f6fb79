-- Keys that may expire while a transaction relies on them. Times are in milliseconds. `conditions.lua` describes a `list` of conditions.
local record, rights = require('record'), require('rights')
local expiry = {}

-- Whether `key` may be a hash with fields that expire. Such a hash ends with its last field, and no command tells when.
function expiry.may_lose_fields(key)
  local do_fields_expire = redis.REDIS_VERSION_NUM >= 0x70400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x90000
  if not do_fields_expire or redis.call('TYPE', key).ok ~= 'hash' then return false end
  if redis.pcall('OBJECT', 'ENCODING', key) == 'listpack' then return false end
  -- A large hash has one encoding with such fields and without. But the server counts the hashes that have them.
  local info = redis.pcall('INFO', 'keyspace')
  if type(info) ~= 'string' then return true end
  local counter = redis.VALKEY_VERSION_NUM and 'keys_with_volatile_items=' or 'subexpiry='
  return not string.find(info, counter) or string.find(info, counter .. '[1-9]') ~= nil
end

-- Whether each key that a condition in `list` has found is sure to live until `time`.
function expiry.all_outlive(list, time)
  for _, condition in ipairs(list) do
    if condition.needs_key then
      local expires = redis.call('PEXPIRETIME', condition.key)
      if expires ~= -1 and expires < time then return false end
      -- IFEQ has found a string. A key with a revival gets an exclusive lock, under which no client sees a field go.
      if not condition.value and not condition.revival then
        if expiry.may_lose_fields(condition.key) then return false end
      end
    end
  end
  return true
end

-- The DUMP of `key` if it has little time `left`, or false if weft could not restore it within `room` bytes. Returns nil for a key with more
-- time. A copy takes time in proportion to its size, so the limit is `limits.soon` for a small key and `limits.very_soon` for a large one.
function expiry.copy(key, left, limits, room)
  if left >= limits.soon then return nil end
  local size = tonumber(redis.pcall('MEMORY', 'USAGE', key)) or 0
  if size > 65536 and left >= limits.very_soon then return nil end
  if size > room or rights.check('RESTORE', key, '0', '') then return false end
  local copy = redis.pcall('DUMP', key)
  return type(copy) == 'string' and #copy <= room and copy
end

-- The `body` of a record, its text behind the time, with `words` as its first command. It uses the forms of msgpack that `batch.rs` writes.
function expiry.prepend(words, body)
  local ARRAY_32, STR_32 = 0xdd, 0xdb
  local batch_at = record.batch_offset_in_body(body)
  local count = struct.unpack('>I4', body, batch_at + 2)
  local head = struct.pack('>BI4BI4', ARRAY_32, count + 1, ARRAY_32, #words)
  for _, word in ipairs(words) do head = head .. struct.pack('>BI4', STR_32, #word) .. word end
  return string.sub(body, 1, batch_at) .. head .. string.sub(body, batch_at + 6)
end

-- That `body` with a revival (`txn/watch/expiry.rs`) for each key in `list` that needs one. Returns nil if such a key cannot be
-- copied and is in its last 50 ms.
function expiry.with_revivals(body, list, now)
  local copied = 0
  for _, condition in ipairs(list) do
    local limits = condition.revival
    local expires = limits and redis.call('PEXPIRETIME', condition.key) or -1
    if expires ~= -1 then
      local left = expires - now
      local copy = expiry.copy(condition.key, left, limits, limits.bytes_max - copied)
      if copy == false and left < 50 then return nil end
      if copy then
        body = expiry.prepend({ '.', 'RESTORE', condition.key, '2', copy }, body)
        copied = copied + #copy
      end
    end
  end
  return body
end

return expiry

-- The record of a transaction at one participant, format 2. It is one string, whose head has 32 bytes:
-- - 1: the format
-- - 2: the state: p, c or a
-- - 3 to 15: the shard's time when it was written
-- - 16: the RESP version
-- - 17 to 24: the number of the transaction's keys here
-- - 25 to 32: the length of the description
--
-- The description follows, packed: lease, run ID, participants, modes, keys. Then comes the batch, packed, or its replies. `about` is the
-- text between the time and the batch. A tombstone ends after the time, or after `about` if it notes a loss (`tear.lua`).
-- A proxy leaves a record of another format to the proxies that know it.
local clock, rights = require('clock'), require('rights')
local record = {}

-- The state of the record at `key`. For another format, or if the server refuses to read it, returns nil and the server's reply.
function record.state_at(key)
  -- The offsets are texts, because a server converts numbers by printf.
  local mark = rights.read(key, '0', '1')
  return mark == '2c' and 'committed' or mark == '2p' and 'prepared' or mark == '2a' and 'aborted' or mark == '' and 'gone' or nil, mark
end

-- When the record at `key` was written, as a text.
function record.time_at(key)
  return rights.read(key, '2', '14')
end

-- The description in the record at `key`; nil for a bare tombstone.
function record.description_at(key)
  local length = rights.read(key, '24', '31')
  if length ~= '' then return (cmsgpack.unpack(rights.read(key, '32', 31 + length))) end
end

-- What a resolver needs of the record at `key`: its state, its age, and its description.
function record.describe(key)
  local state = record.state_at(key)
  if not state then return { err = 'WEFTFORMAT ?' } end
  if state == 'gone' then return { state } end
  return { state, string.format('%d', clock.now() - record.time_at(key)), unpack(record.description_at(key) or {}) }
end

-- Takes the text of a prepared record apart. Returns the batch, the RESP version, the number of keys, and the offset of the batch.
function record.open(text)
  local proto, count, length = struct.unpack('c1c8c8', text, 16)
  local _, batch = cmsgpack.unpack_one(text, 32 + length)
  return batch, proto, count, 32 + length
end

-- `about` in the text of a record.
function record.about(text, batch_at)
  return string.sub(text, 16, batch_at)
end

-- The state in the text of a record, and the replies if it has kept them.
function record.outcome(text)
  local mark = string.sub(text, 1, 2)
  if mark ~= '2c' then return { mark == '2p' and 'prepared' or mark == '2a' and 'aborted' or 'gone' } end
  return { 'committed', cmsgpack.unpack(string.sub(text, 33 + string.sub(text, 25, 32))) }
end

-- The number of keys of the prepared record at `key`.
function record.count_at(key)
  return tonumber(rights.read(key, '16', '23'))
end

-- The text of the committed record at `key`, without its replies.
function record.without_replies(key)
  return rights.read(key, '0', 31 + rights.read(key, '24', '31'))
end

-- Enters the tombstone at `key` in the record index. While a slot moves key by key, the record index may be at another node, and a second
-- one would make MIGRATE fail. The server refuses the EXISTS then.
function record.enlist(key)
  local prefix, tid = string.match(key, '^(__weft:{?%w*}?)t:(.*)$')
  if type(redis.pcall('EXISTS', key, prefix .. 'r')) == 'number' then redis.pcall('SADD', prefix .. 'r', tid) end
end

return record

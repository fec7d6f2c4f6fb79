-- The record of a transaction at one participant, format 2. It is one string, whose head has 32 bytes:
-- - 1: the format
-- - 2: the state: p, c or a
-- - 3 to 15: the shard's time when it was written
-- - 16: the RESP version
-- - 17 to 24: the number of the transaction's keys here
-- - 25 to 32: the length of the description
--
-- The description follows, packed: lease, run ID, participants, modes, keys. Then comes the batch, packed, or its replies. `about` is the
-- text between the time and the batch, and the `body` is all that follows the time. A tombstone ends after the time, or after `about` if it
-- notes a loss (`tear.lua`). A proxy leaves a record of another format to the proxies that know it.
local clock, rights = require('clock'), require('rights')
local record = {}

-- The first two bytes.
record.PREPARED = '2p'
record.COMMITTED = '2c'
record.ABORTED = '2a'

record.TIME_AT = 3
record.ABOUT_AT = 16
record.HEAD_BYTES = 32

-- The state of the record at `key`. It is nil for another format, or if the server refuses to read it. Also returns the server's reply.
function record.state_at(key)
  -- The offsets are texts, because a server converts numbers by printf.
  local mark = rights.read(key, '0', '1')
  if mark == record.COMMITTED then return 'committed', mark end
  if mark == record.PREPARED then return 'prepared', mark end
  if mark == record.ABORTED then return 'aborted', mark end
  if mark == '' then return 'gone', mark end
  return nil, mark
end

-- The answer that names the state of the record at `key`, or nil if there is none. A record says more than any other refusal.
function record.existing(key)
  local state = record.state_at(key)
  if state and state ~= 'gone' then return { state } end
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

-- Takes the text of a prepared record apart. Each command of its batch is a list of its kind and its words.
function record.decode(text)
  local time, proto, key_count, description_bytes = struct.unpack('c13c1c8c8', text, record.TIME_AT)
  local batch_at = record.HEAD_BYTES + description_bytes
  local _, batch = cmsgpack.unpack_one(text, batch_at)
  return { time = time, proto = proto, key_count = key_count, about = string.sub(text, record.ABOUT_AT, batch_at), batch = batch }
end

-- The offset of the batch in a `body`, which has the last 17 bytes of the head.
function record.batch_offset_in_body(body)
  local description_bytes = string.sub(body, 10, 17)
  return 17 + description_bytes
end

-- The state in the text of a record, and the replies if it has kept them.
function record.outcome(text)
  local mark = string.sub(text, 1, 2)
  if mark == record.PREPARED then return { 'prepared' } end
  if mark == record.ABORTED then return { 'aborted' } end
  if mark ~= record.COMMITTED then return { 'gone' } end
  local description_bytes = string.sub(text, 25, 32)
  local packed_replies = string.sub(text, record.HEAD_BYTES + description_bytes + 1)
  return { 'committed', cmsgpack.unpack(packed_replies) }
end

-- Writes the committed record of a step that has needed no prepare, with its `answer` in place of the replies.
function record.keep_answer(key, now, about, answer)
  redis.call('MSET', key, string.format('%s%013d', record.COMMITTED, now) .. about .. cmsgpack.pack(answer))
  record.enlist(key)
end

-- The answer in such a record, or the server's error. Nil if there is none.
function record.kept_answer(key)
  local text = redis.pcall('GET', key) or ''
  if text.err then return text end
  return record.outcome(text)[2]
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

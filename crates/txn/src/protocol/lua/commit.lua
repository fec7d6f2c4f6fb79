-- prepared -> committed: releases the locks, runs the record's commands, and keeps their replies in it. Sent again, it answers these
-- replies. `commit.rs` builds the call, and explains the answers.
-- KEYS: only for the server's own checks; none for a bundle of slots. ARGV: for each participant the packed parameters of `commit`.
local commands, locks, record = require('commands'), require('locks'), require('record')

-- Returns the answer, and the size of the replies. The first five parameters hold if the record has the `length` that the caller expects.
-- - `batch_at`: the offset of the batch in the record. `proto`: the RESP version of the replies.
-- - `count`: the number of words of a lone command. Any other batch has the `positions` of its commands instead (`batch.rs`).
-- - `is_set`: the lone command is a plain SET or an MSET. `runs_all`: the script also runs commands that should run natively.
-- - `kept_max`: the most bytes of replies that the record keeps. `probe`: packed arguments of an MSET of the undeclared keys.
-- - `abort.rs` explains the parameters from `tid` on, and `internal_keys.rs` the names behind `prefix`.
local function commit(length, batch_at, proto, count, positions, is_set, runs_all, kept_max, probe, tid, prefix, rest, ...)
  local call, try, key = redis.call, redis.pcall, prefix .. 't:' .. tid
  local text = try('GET', key) or ''
  -- Prepare does not always ask for the right to GET.
  if text.err then text = try('GETRANGE', key, '0', '-1') end
  if text.err or string.sub(text, 1, 2) ~= '2p' then
    return text.err and text or record.outcome(text)
  end
  local batch = nil
  if #text ~= length then
    -- A resolver does not know the record, and prepare may have added revivals to it.
    local key_count
    batch, proto, key_count, batch_at = record.open(text)
    if not length and #KEYS ~= 2 + 2 * key_count then return { err = 'ERR weft commit: these are not the keys of the record' } end
    local refusal = commands.native_refusal(batch, runs_all, record.about(text, batch_at))
    if refusal then return refusal end
    -- While a slot moves key by key, its server refuses a command whose key an earlier command has deleted. It also refuses this EXISTS.
    if #batch > 1 and type(try('EXISTS', key, prefix)) == 'table' then return { err = 'TRYAGAIN the slot moves' } end
  end
  if probe and not redis.acl_check_cmd('MSET', key, '', cmsgpack.unpack(probe)) then
    return { err = "NOPERM this user has no permissions to run the 'mset' command" }
  end

  -- This first write is also the last check: the server refuses it if the slot is elsewhere, or moves key by key.
  local deleted = ... and try('DEL', ...)
  if deleted ~= 1 and type(deleted) == 'table' then return deleted end

  -- These are msgpack. The words of the first command follow the heads of two arrays and its kind: 5 + 5 + 2 bytes.
  local LIST_OF_ONE, OK, first = '\145', '\129\162ok\162OK', batch_at + 12
  local answer, size, body = 'committed', #OK, string.sub(text, 3, batch_at)
  if batch or positions then
    local replies
    replies, size = commands.apply(key, '2c' .. body, proto, kept_max, batch, text, positions)
    answer = { 'committed', replies }
  -- The reply to a SET or an MSET is known, so one command writes their keys and the record. This branch runs any other lone command.
  elseif not is_set or try('MSET', key, '2c' .. body .. LIST_OF_ONE .. OK, select(3, cmsgpack.unpack_limit(text, count, first))).err then
    if proto == '3' then redis.setresp(3) end
    local reply = try(select(2, cmsgpack.unpack_limit(text, count, first))) or false
    if proto == '3' then redis.setresp(2) end
    local is_integer = type(reply) == 'number'
    if is_integer and (reply >= 2 ^ 53 or reply <= -2 ^ 53) then
      reply, is_integer = commands.exact_at(reply, text, count, first), false
    end
    local kept = cmsgpack.pack(reply)
    call('MSET', key, #kept < kept_max and '2c' .. body .. LIST_OF_ONE .. kept or '2c' .. body)
    answer, size = is_integer and 'committed\r\n' .. kept or kept == OK and answer or { 'committed', { reply } }, #kept
  end

  if rest then
    locks.release_rest(tid, rest)
  end
  local lock_set, index = prefix .. 'g', prefix .. 'r'
  -- While a slot moves key by key, the record index may be at another node, and the server refuses SMOVE. It misses this record then: an
  -- importing node would take SADD, and that second index would make MIGRATE fail.
  local moved = try('SMOVE', lock_set, index, tid)
  if moved == 0 then try('SADD', index, tid) elseif moved ~= 1 then call('SREM', lock_set, tid) end
  return answer, size
end

if KEYS[1] then return (commit(cmsgpack.unpack(ARGV[1]))) end

-- A bundle answers a list, with nil for a slot that it has not changed. It stops after 64 KiB of replies.
local answers, are_ok, bytes = { false, false, false, false }, true, 0
for number = 1, #ARGV do
  local answer, size = commit(cmsgpack.unpack(ARGV[number]))
  answers[number] = size and answer or false
  are_ok = are_ok and answer == 'committed'
  bytes = bytes + (size or 0)
  -- Only the first slot has a `probe`, which checks the right to MSET for all.
  if bytes >= 65536 or number == 1 and not size then return answers end
end
return are_ok and 'committed' or answers

-- prepared -> committed: releases the locks, runs the record's commands, and keeps their replies in it. Sent again, it answers these replies.
-- `commit.rs` builds the call, and explains the answers.
-- KEYS: only for the server's own checks; none for a bundle of slots. ARGV: for each participant the packed parameters of `commit`.
local commands, locks, record = require('commands'), require('locks'), require('record')

-- Returns the answer, and the size of the replies. `key` is that of the record, and `index` is the record index.
-- If the record has the `length` that the caller expects, its description ends at `batch_at`, and its commands are at `positions`.
-- If it has just one SET or MSET, their arguments begin at `pairs_at`. `abort.rs` explains the parameters from `tid` on.
local function commit(length, batch_at, positions, pairs_at, proto, runs_all, kept_max, probe, index, tid, key, lock_set, shared, more, ...)
  local call, try, decode = redis.call, redis.pcall, cmsgpack.unpack_limit
  local text = try('GET', key) or ''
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
    if #batch > 1 and type(try('EXISTS', key, locks.prefix(lock_set))) == 'table' then return { err = 'TRYAGAIN the slot moves' } end
  end
  if probe and not redis.acl_check_cmd('MSET', key, '', cmsgpack.unpack(probe)) then
    return { err = "NOPERM this user has no permissions to run the 'mset' command" }
  end

  -- This first write is also the last check: the server refuses it if the slot is elsewhere, or moves key by key.
  local deleted = ... and try('DEL', ...)
  if type(deleted) == 'table' then return deleted end

  local PACKED_OK = '\145\129\162ok\162OK'
  local answer, kept, body = 'committed', PACKED_OK, string.sub(text, 3, batch_at)
  -- The reply to a SET is known, so one command writes the keys and the record.
  if batch or not pairs_at or try('MSET', key, '2c' .. body .. kept, select(2, decode(text, 8000, pairs_at))).err then
    -- The nil reserves room for one reply.
    local replies = batch or { nil }
    -- If the script failed between two commands, another commit would run the first one again. So the record is closed before them.
    if batch or #positions > 8 then call('MSET', key, '2c' .. body) end
    if proto == '3' then redis.setresp(3) end
    if batch then
      commands.run_batch(batch, proto)
    end
    for i = 1, batch and 0 or #positions / 8 do
      local count, first = struct.unpack('>I4I4', positions, 8 * i - 7)
      local reply = try(select(2, decode(text, count, first))) or false
      if type(reply) == 'number' and (reply >= 2 ^ 53 or reply <= -2 ^ 53) then
        -- The command's kind takes the two bytes before its name.
        reply = commands.exact(reply, select(2, decode(text, count + 1, first - 2)))
      end
      replies[i] = reply
    end
    -- Only in RESP2 does false become a null for a client of either version.
    if proto == '3' then redis.setresp(2) end
    kept = cmsgpack.pack(replies)
    call('MSET', key, '2c' .. body .. (#kept <= kept_max and kept or ''))
    if #replies == 1 and type(replies[1]) == 'number' then
      answer = string.format('committed\r\n:%d', replies[1])
    elseif kept ~= PACKED_OK then
      answer = { 'committed', replies }
    end
  end

  if shared or more then
    locks.release_rest(tid, shared, more)
  end
  -- While a slot moves key by key, the index may be at another node, and the server refuses SMOVE. The index misses this record then: an
  -- importing node would take SADD, and that second index would make MIGRATE fail.
  local moved = try('SMOVE', lock_set, index, tid)
  if moved == 0 then try('SADD', index, tid) elseif moved ~= 1 then call('SREM', lock_set, tid) end
  return answer, #kept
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

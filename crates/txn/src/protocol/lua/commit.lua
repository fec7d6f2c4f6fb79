-- commit: prepared -> committed (section 4 of docs/protocol.md). Runs the commands in a participant's record, keeps their replies there,
-- and releases the locks. `commit.rs` builds the call, with the same names for its fields.
--
-- KEYS: only for the server's own checks; none for a bundle of slots.
-- ARGV: for each participant the packed parameters of `commit`, from `plan` on.
local locks, record, rights, staged = require('locks'), require('record'), require('rights'), require('staged')

-- Commits one participant, and returns its answer. If the commands have run, it also returns the size of their replies.
-- - `plan` is the packed `CommitPlan` of `commit.rs`: how the commands run, and where they lie in the record.
-- - `mset_args` are keys that the call does not declare, so that the server has not checked the rights to them.
-- - `prefix` begins the names of weft's keys here.
-- - `...` are the exclusive locks, and `other_locks` those that one DEL cannot release. In a cluster, `...` ends with a name that no key
--   has, so that the DEL fails while the slot moves.
local function commit(may_mset, plan, mset_args, tid, prefix, other_locks, ...)
  local way, kept_max, length, batch_at, proto, word_count, positions, asked = cmsgpack.unpack(plan)
  local key = prefix .. 't:' .. tid

  -- 1. Only a prepared record commits. A repeated commit answers the kept replies, and runs nothing.
  local text = redis.pcall('GET', key) or ''
  if text.err then
    -- The server may forbid GET and allow GETRANGE.
    text = redis.pcall('GETRANGE', key, '0', '-1')
    if text.err then return text end
  end
  if string.sub(text, 1, 2) ~= record.PREPARED then
    return record.outcome(text)
  end

  -- 2. Check that the commands can run. The plan says where they are if the record has the expected length. A resolver sends no length,
  -- and prepare may have added a RESTORE (`lib/expiry.lua`).
  -- The rights may have changed since prepare. To ask is costly, so the first command finds that out by running.
  local decoded
  if #text ~= length then
    decoded = record.decode(text)
    local refusal = staged.check_decoded(decoded, way, key, prefix)
    if refusal then return refusal end
  elseif asked then
    local denial = staged.check_rights_at(text, asked)
    if denial then return denial end
  end
  -- Commands must not run unless an MSET can close the record: mark it as committed.
  -- `may_mset` is already true if a bundle has asked for all of its records at once.
  if mset_args then
    may_mset = redis.acl_check_cmd('MSET', key, '', cmsgpack.unpack(mset_args))
  elseif not may_mset then
    may_mset = redis.acl_check_cmd('MSET', key, '')
  end
  if not may_mset then
    return rights.forbidden('MSET')
  end

  -- 3. Release the exclusive locks. This first write is also the last check: the server refuses it if the slot is elsewhere, or is moving.
  -- The script is atomic, so no client sees the keys before the commands have run.
  if ... then
    local reply = redis.pcall('DEL', ...)
    if type(reply) == 'table' then return reply end
  end

  -- 4. Run the commands, and close the record with their replies.
  local answer, size
  if decoded then
    answer, size = staged.run_decoded(key, decoded, kept_max)
  elseif way == 'set' then
    answer, size = staged.run_set(key, text, batch_at, word_count, proto, kept_max)
  elseif way == 'one' then
    answer, size = staged.run_one(key, text, batch_at, word_count, proto, kept_max)
  else
    answer, size = staged.run_each(key, text, batch_at, positions, proto, kept_max)
  end
  if not size then
    -- The server has forbidden the first command, so nothing has run.
    staged.stay_prepared(key, text, tid, prefix, ...)
    return answer
  end

  -- 5. Release the other locks, and move tid from the lock set to the record index.
  if other_locks then
    locks.release_others(tid, other_locks)
  end
  local lock_set, record_index = prefix .. 'g', prefix .. 'r'
  local moved = redis.pcall('SMOVE', lock_set, record_index, tid)
  if moved == 0 then
    -- The lock set has lost tid, for example by eviction.
    redis.pcall('SADD', record_index, tid)
  elseif moved ~= 1 then
    -- While a slot moves key by key, the record index may be at another node, and the server refuses SMOVE. The index then misses this
    -- record: an importing node would take SADD, and that second index would make MIGRATE fail.
    redis.call('SREM', lock_set, tid)
  end
  return answer, size
end

-- One participant.
if KEYS[1] then
  local answer = commit(nil, cmsgpack.unpack(ARGV[1]))
  return answer
end

-- A bundle answers a list, or one 'committed' for all. weft commits a slot alone if its answer is false or missing.
local REPLY_BYTES_MAX = 64 * 1024
local may_mset = redis.acl_check_cmd('MSET', rights.ANY_KEY, '')
local answers = {}
local are_all_ok = true
local reply_bytes = 0
for number = 1, #ARGV do
  local answer, size = commit(may_mset, cmsgpack.unpack(ARGV[number]))
  if size then
    answers[number] = answer
    reply_bytes = reply_bytes + size
  else
    answers[number] = false
  end
  if reply_bytes >= REPLY_BYTES_MAX then return answers end
  if answer ~= 'committed' then are_all_ok = false end
end
return are_all_ok and 'committed' or answers

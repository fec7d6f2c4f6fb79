-- The steps that have two scripts: one for a participant that declares its keys, and one for a bundle of slots.
-- `locks.lua` explains `names`, `own`, `prefix` and `exclusive`. The script for one participant says what the step does.
local commands, conditions, expiry = require('commands'), require('conditions'), require('expiry')
local locks, record, rights = require('locks'), require('record'), require('rights')
local steps = {}

-- Reads the fields of one slot in a bundle. The last result is what KEYS would be for that slot alone.
function steps.slot(prefix, exclusive, about, ...)
  return prefix, exclusive, about, { ... }
end

-- Takes the locks and writes the record. Returns the answer if it refuses.
-- `attempt` has `tid`, `now`, `lease_end`, and `is_held` if tid must have the locks already.
-- It may have a `deadline` with `due` and `life` (`condition.rs`).
-- `part` has the record's `about` and `batch`, and may have `conditions`.
function steps.prepare(attempt, names, prefix, exclusive, part)
  local refusal = locks.obstacle(names, prefix, exclusive, attempt.tid, attempt.is_held)
  if refusal then return refusal end

  local batch = part.batch
  local deadline = attempt.deadline
  -- Conditions come after the locks: while another transaction holds a key, the key may still change.
  if part.conditions then
    refusal = conditions.first_unmet(part.conditions)
    if refusal then return refusal end
    if deadline and not expiry.all_outlive(part.conditions, attempt.now + deadline.life) then return { 'late' } end
    batch = expiry.with_revivals(batch, part.conditions, attempt.now)
    -- The transaction starts again until the key has expired.
    if not batch then return { 'gone' } end
  end
  if deadline and tonumber(attempt.now) > deadline.due then return { 'late' } end

  locks.take(names, exclusive, attempt.tid, attempt.lease_end, '2p' .. attempt.now .. part.about .. batch, attempt.is_held)
  if attempt.is_held then redis.pcall('HDEL', prefix .. 'h', attempt.tid) end
end

-- Commits the record whose `text` the caller has read. Returns the replies and their packed length, or nil and the answer.
-- If `way` is 'all', native commands run too. If it is 'bundle', the caller has seen that the slot stays, and takes 1 for a lone OK.
function steps.commit(own, prefix, exclusive, tid, text, kept_max, way)
  local batch, proto, count, body = record.open(text)
  if not batch then
    return nil, record.outcome(text)
  end
  -- Only the coordinator sends bundles, and it knows the keys.
  if way ~= 'bundle' and #own ~= 2 + 2 * count then return nil, { err = 'ERR weft commit: these are not the keys of the record' } end
  for i = 1, #batch do
    if batch[i][1] == 'n' then
      if way ~= 'all' then return nil, { 'native', batch, record.about(body) } end
      local refusal = rights.stand_in_denial(batch[i], 2)
      if refusal then return nil, refusal end
    end
  end
  local call, try, key, gate = redis.call, redis.pcall, own[1], own[#own]
  -- While a slot moves key by key, its server refuses a command whose key an earlier command has deleted. It also refuses this EXISTS,
  -- because no key has the prefix as its name.
  if #batch > 1 and way ~= 'bundle' and prefix ~= '__weft:' and type(try('EXISTS', key, prefix)) == 'table' then
    return nil, { err = 'TRYAGAIN the slot moves' }
  end

  -- If the server stopped the script between a command and the record, each further commit would run the command again.
  local replies, kept, lone = batch, '\145\129\162ok\162OK', #batch == 1 and batch[1][1] ~= 'n' and batch[1]
  local is_set = way == 'bundle' and lone and (lone[2] == 'SET' and #lone == 4 or lone[2] == 'MSET')
  -- The reply to a SET is known, and `kept` has it packed. So one command writes the keys and the record.
  if is_set and try('MSET', key, '2c' .. body .. (#kept <= kept_max and kept or ''), unpack(lone, 3)).ok then
    replies = 1
  else
    -- Behind a lone command, only a forbidden MSET could stop the script. Any other batch has its record closed first.
    if not (lone and redis.acl_check_cmd('MSET', key, '')) then call('MSET', key, '2c' .. body) end
    local run = commands.run
    if proto == '3' then redis.setresp(3) end
    -- Each reply takes the place of its command.
    for i = 1, #batch do replies[i] = run(batch[i][1], batch[i], 2, #batch[i], proto) end
    -- Only in RESP2 does false become a null for a client of either version.
    if proto == '3' then redis.setresp(2) end
    if not (lone and type(replies[1]) == 'table' and replies[1].ok == 'OK') then kept = cmsgpack.pack(replies) end
    call('MSET', key, '2c' .. body .. (#kept <= kept_max and kept or ''))
  end
  locks.release(own, exclusive, tid)

  -- The ledger is not declared. While a slot moves key by key it may be at another node, and the server refuses SMOVE. It misses this
  -- record then: an importing node would take SADD, and that second ledger would make MIGRATE fail.
  local moved = try('SMOVE', gate, prefix .. 'r', tid)
  if moved == 0 then try('SADD', prefix .. 'r', tid) elseif moved ~= 1 then call('SREM', gate, tid) end
  return replies, #kept
end

-- Releases the locks of a prepared record, and deletes it. Returns the answer.
function steps.abort(own, exclusive, tid)
  local state, reply = record.state_at(own[1])
  if state ~= 'prepared' then return reply.err and reply or { state or 'gone' } end
  if #own ~= 2 + 2 * record.count_at(own[1]) then return { err = 'ERR weft abort: these are not the keys of the record' } end
  locks.release(own, exclusive, tid)
  redis.call('SREM', own[#own], tid)
  redis.call('DEL', own[1])
  return { 'gone' }
end

-- Deletes the locks of tid, which has no prepared record: those that the list of holds names, or else those among `names`. Returns their
-- number.
function steps.unlock(names, prefix, tid)
  return steps.unlock_among(names, 2, 1 + (#names - 2) / 3 * 2, prefix, tid)
end

-- The same, with list[first..last] in place of the locks among `names`.
function steps.unlock_among(list, first, last, prefix, tid)
  local count = 0
  redis.call('SREM', prefix .. 'g', tid)
  local listed = redis.pcall('HGET', prefix .. 'h', tid)
  if type(listed) == 'string' then
    list = cmsgpack.unpack(listed)
    first, last = 1, #list
    redis.call('HDEL', prefix .. 'h', tid)
  end
  for i = first, last do
    local kind = redis.pcall('TYPE', list[i]).ok
    if kind == 'string' and string.match(redis.call('GET', list[i]), '^%S+') == tid then count = count + redis.call('DEL', list[i]) end
    if kind == 'hash' then count = count + redis.call('HDEL', list[i], tid) end
  end
  return count
end

-- Releases the holds of a participant that may still write there, as a resolver does after their lease.
function steps.revoke_holds(prefix)
  -- The error for a slot that is elsewhere has no elements.
  local holds = redis.pcall('HGETALL', prefix .. 'h')
  for i = 1, #holds, 2 do
    local tid = holds[i]
    local key, gate = prefix .. 't:' .. tid, prefix .. 'g'
    local first_lock = cmsgpack.unpack(holds[i + 1])[1] or ''
    local is_exclusive = string.find(first_lock, prefix .. 'x:', 1, true) == 1
    -- The gate exists, and no record does. The server refuses this EXISTS while the slot moves key by key.
    if is_exclusive and redis.pcall('EXISTS', key, gate) == 1 then
      steps.unlock({ key, gate }, prefix, tid)
    end
  end
end

return steps

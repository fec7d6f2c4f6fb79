-- Locks. An x-lock is the string 'tid deadline', an s-lock a hash from tid to deadline.
--
-- A step that takes locks gets a list of `names` from `prepare.rs`:
-- - 1 and 2: the record, and the flush lock
-- - up to `last_pair`: the x-lock and the s-lock of each key that the transaction writes
-- - one name whose s-locks list the turnstiles that stop writers (`txn/wait/turnstile.rs`)
-- - up to `last_blocker`: the x-lock and the turnstile of each key that it only reads
-- - the rest: the s-locks of these keys
--
-- So nothing is in its way if none of the names up to `last_blocker` exists.
-- Lua passes on some 8,000 values at once. So a long list is packed as one array, and goes to the server in slices of 4,000.
local clock, record, rights = require('clock'), require('record'), require('rights')
local locks = {}

-- The error that names a holder of `lock` other than `own`, and the milliseconds left of its lease; nil if there is none.
-- Of shared locks it names the lease that ends first: readers that come and go must not hide a dead one.
function locks.holder(lock, own)
  local kind, tid, deadline = redis.call('TYPE', lock).ok, nil, nil
  if kind == 'string' then
    tid, deadline = string.match(redis.call('GET', lock), '^(%S+) (%d+)$')
    tid = tid or '?'
  elseif kind == 'hash' then
    local holders = redis.call('HGETALL', lock)
    for i = 1, #holders, 2 do
      local ends = tonumber(holders[i + 1]) or 0
      if holders[i] ~= own and not (tid and deadline <= ends) then tid, deadline = holders[i], ends end
    end
  elseif kind ~= 'none' then
    tid = '?'
  end
  if tid and tid ~= own then
    return { err = string.format('WEFTLOCKED %s %d%s', tid, (deadline or 0) - clock.now(), kind == 'hash' and ' shared' or '') }
  end
end

-- The error for the first of list[first..last] that a transaction other than `own` holds; nil if all are free.
function locks.conflict(list, first, last, own)
  for from = first, last, 4000 do
    local to = last < from + 3999 and last or from + 3999
    if redis.call('EXISTS', unpack(list, from, to)) > 0 then
      for i = from, to do
        local refusal = locks.holder(list[i], own)
        if refusal then return refusal end
      end
    end
  end
end

-- The same for the locks of the keys among `names`, x-locks first, and if wanted for the `turnstiles` of the keys that tid only reads.
function locks.rival(names, last_pair, last_blocker, tid, turnstiles)
  local list = {}
  for i = 3, last_pair, 2 do list[#list + 1] = names[i] end
  for i = last_pair + 2, last_blocker, 2 do list[#list + 1] = names[i] end
  for i = 4, last_pair, 2 do list[#list + 1] = names[i] end
  for i = last_pair + 3, turnstiles and last_blocker or 0, 2 do list[#list + 1] = names[i] end
  return locks.conflict(list, 1, #list, tid)
end

-- The prefix of weft's names at the participant of `lock_set`. No key has it as its name.
function locks.prefix(lock_set)
  return string.sub(lock_set, 1, -2)
end

-- The error for a turnstile that keeps tid from a new exclusive lock, or nil.
function locks.turnstile(lock_set, names, last_pair, tid)
  local waiters = names[last_pair + 1]
  local owners = redis.call('HGETALL', waiters)
  -- A hold that grows passes, because the owner of the turnstile may be waiting for it to finish.
  if #owners == 0 or redis.call('SISMEMBER', lock_set, tid) == 1 then return end
  local prefix, exemptions = locks.prefix(lock_set), waiters .. string.match(tid, '^%x*')
  for at = 1, #owners, 2 do
    local owner, deadline = owners[at], owners[at + 1]
    if redis.call('HEXISTS', exemptions, owner) == 0 then
      for i = 4, last_pair, 2 do
        local writes = redis.call('GET', prefix .. 'x:' .. names[i]) == owner .. ' ' .. deadline
        if writes or redis.call('HEXISTS', prefix .. 's:' .. names[i], owner) == 1 then
          return { err = string.format('WEFTLOCKED %s %d', owner, (tonumber(deadline) or 0) - clock.now()) }
        end
      end
    end
  end
end

-- The answer that keeps tid from its locks, or nil. If `is_held`, tid must have them already.
function locks.obstacle(lock_set, names, last_pair, last_blocker, tid, is_held)
  local call, key, flush_lock = redis.call, names[1], names[2]
  local found = redis.pcall('EXISTS', key, flush_lock)
  if type(found) == 'table' then
    -- A server that allows this command refuses it only if the slot is elsewhere, or moves key by key.
    return rights.denial({ 'EXISTS', key }, 1, 2) or { err = 'TRYAGAIN the slot moves' }
  end
  if is_held then
    for i = 3, last_pair, 2 do
      if string.find(call('GET', names[i]) or '', tid .. ' ', 1, true) ~= 1 then return { 'gone' } end
    end
    for i = last_blocker + 1, #names do
      if call('HEXISTS', names[i], tid) == 0 then return { 'gone' } end
    end
    if call('SISMEMBER', lock_set, tid) == 0 then return { 'gone' } end
  end
  if found > 0 and call('EXISTS', key) == 1 then
    local state = record.state_at(key)
    return state and { state } or { err = 'WEFTFORMAT ?' }
  end
  if is_held then return end

  -- At a flush lock a transaction starts again: it must not wait with locks that the flush waits for.
  local deadline = found > 0 and string.match(call('GET', flush_lock), ' (%d+)$')
  if deadline then
    if clock.now() < tonumber(deadline) then return { 'gone' } end
    call('DEL', flush_lock)
  end
  return locks.rival(names, last_pair, last_blocker, tid, true) or locks.turnstile(lock_set, names, last_pair, tid)
end

-- Takes the locks of tid, or renews them if `is_held`. `owner` is the value of an x-lock. With a `text`, it writes the record too.
-- Returns the error of a write that has failed. A record is a vote, so it is the last write: it exists only if all locks do.
function locks.take(lock_set, names, last_pair, last_blocker, tid, owner, is_held, text)
  local try = redis.pcall
  local reply = is_held and 1 or try('SADD', lock_set, tid)
  -- Watches of the lock set must notice new locks, even if tid has been left in it.
  if reply == 0 then
    reply = try('SREM', lock_set, tid)
    if reply == 1 then reply = try('SADD', lock_set, tid) end
  end
  if reply ~= 1 then return reply end
  for i = last_blocker + 1, #names do
    reply = try('HSET', names[i], tid, string.sub(owner, #tid + 2))
    if type(reply) == 'table' then return reply end
  end
  -- The second name of each pair has been checked. With a value in its place, the pairs are the arguments of MSET.
  names[2] = text or false
  for i = 4, last_pair, 2 do names[i] = owner end
  local first = text and 1 or 3
  for from = last_pair - (last_pair - first) % 4000, first, -4000 do
    reply = try('MSET', unpack(names, from, last_pair < from + 3999 and last_pair or from + 3999))
    if reply.err then return reply end
  end
end

-- Removes tid from the lock set. Without the right to SREM it moves tid to the record index, where a name without a record locks nothing.
function locks.leave(prefix, tid)
  if type(redis.pcall('SREM', prefix .. 'g', tid)) == 'table' then redis.call('SMOVE', prefix .. 'g', prefix .. 'r', tid) end
end

-- The locks among `names` that their transaction takes.
function locks.taken(names, last_pair, last_blocker)
  local taken = {}
  for i = 3, last_pair, 2 do taken[#taken + 1] = names[i] end
  for i = last_blocker + 1, #names do taken[#taken + 1] = names[i] end
  return taken
end

-- Releases the locks of tid that one DEL could not. The first element of `rest` is the number of x-locks, and s-locks follow these.
function locks.release_rest(tid, rest)
  local last = 1 + rest[1]
  for from = 2, last, 4000 do redis.call('DEL', unpack(rest, from, math.min(last, from + 3999))) end
  for i = last + 1, #rest do redis.call('HDEL', rest[i], tid) end
end

-- Gives `key` the highest frequency, which later writes keep. A server that evicts by frequency takes fresh keys first. Others ignore FREQ.
function locks.make_frequent(key)
  local payload = redis.pcall('DUMP', key)
  if type(payload) == 'string' then redis.pcall('RESTORE', key, '0', payload, 'REPLACE', 'FREQ', '255') end
end

-- Gives the record, the locks and the lock set the highest frequency.
function locks.make_all_frequent(lock_set, names, last_pair, last_blocker)
  locks.make_frequent(names[1])
  for _, lock in ipairs(locks.taken(names, last_pair, last_blocker)) do locks.make_frequent(lock) end
  locks.make_frequent(lock_set)
end

-- Deletes the locks of tid, which has no prepared record: those that the list of holds names, or else those among list[first..last].
-- Returns their number.
function locks.unlock(list, first, last, prefix, tid)
  local count = 0
  locks.leave(prefix, tid)
  local listed = redis.pcall('HGET', prefix .. 'h', tid)
  if type(listed) == 'string' then
    list = cmsgpack.unpack(listed)
    first, last = 1, #list
  end
  if listed then redis.pcall('HDEL', prefix .. 'h', tid) end
  local read = rights.read
  for i = first, last do
    local lock = list[i]
    if string.sub(lock, #prefix + 1, #prefix + 1) == 's' then
      if redis.pcall('HDEL', lock, tid) == 1 then count = count + 1 end
    elseif read(lock, '0', #tid) == tid .. ' ' then
      count = count + redis.call('DEL', lock)
    end
  end
  return count
end

-- Releases the holds of a participant that may still write there, as a resolver does after their lease.
function locks.revoke_holds(prefix)
  -- The error for a slot that is elsewhere has no elements.
  local holds = redis.pcall('HGETALL', prefix .. 'h')
  for i = 1, #holds, 2 do
    local tid = holds[i]
    local key, lock_set = prefix .. 't:' .. tid, prefix .. 'g'
    local first_lock = cmsgpack.unpack(holds[i + 1])[1] or ''
    local is_exclusive = string.find(first_lock, prefix .. 'x:', 1, true) == 1
    -- The lock set exists, and no record does. The server refuses this EXISTS while the slot moves key by key.
    if is_exclusive and redis.pcall('EXISTS', key, lock_set) == 1 then
      locks.unlock({}, 1, 0, prefix, tid)
    end
  end
end

return locks

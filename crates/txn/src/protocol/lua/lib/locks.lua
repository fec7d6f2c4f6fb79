-- Locks. An x-lock is the string 'tid deadline', an s-lock a hash from tid to deadline.
--
-- `parts.lua` describes a `part`. If a transaction `is_held`, its hold has the locks already. Each `check` returns a refusal or nil.
local clock, parts, record, rights = require('clock'), require('parts'), require('record'), require('rights')
local locks = {}

-- Lua passes on some 8,000 values at once, so longer lists go to the server in slices. `fields.rs` has the same number.
locks.VALUES_MAX = 4000

-- Checks that tid has no record, and that it may take its locks or still has those of its hold.
function locks.check(part, tid, is_held)
  local last_blocker = part[parts.LAST_BLOCKER]
  if not is_held then
    local has_shared_locks = #part > last_blocker
    if has_shared_locks then
      local denial = rights.check('HDEL', part[parts.LOCK_SET], tid)
      if denial then return denial end
    end
    -- Usually nothing exists that could be in the way.
    if last_blocker <= locks.VALUES_MAX and redis.pcall('EXISTS', unpack(part, parts.RECORD, last_blocker)) == 0 then return end
  end

  -- Find out what it is: a moving slot, a lost hold, a record, a flush, or another transaction.
  local found = redis.pcall('EXISTS', part[parts.RECORD], part[parts.FLUSH_LOCK])
  if type(found) == 'table' then
    -- A server that allows this command refuses it only if the slot is elsewhere, or moves key by key.
    return rights.check('EXISTS', part[parts.RECORD]) or { err = 'TRYAGAIN the slot moves' }
  end
  if is_held then
    if not locks.has_all(part, tid) then return { 'gone' } end
  end
  if found > 0 and redis.call('EXISTS', part[parts.RECORD]) == 1 then
    return record.existing(part[parts.RECORD]) or { err = 'WEFTFORMAT ?' }
  end
  if is_held then return end
  if found > 0 then
    local refusal = locks.check_flush_lock(part[parts.FLUSH_LOCK])
    if refusal then return refusal end
  end
  return locks.check_keys(part, tid, true) or locks.check_turnstiles(part, tid)
end

-- Whether no lock of tid's hold has been taken away.
function locks.has_all(part, tid)
  local call = redis.call
  for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do
    local owner = call('GET', part[i]) or ''
    if string.find(owner, tid .. ' ', 1, true) ~= 1 then return false end
  end
  for i = part[parts.LAST_BLOCKER] + 1, #part do
    if call('HEXISTS', part[i], tid) == 0 then return false end
  end
  return call('SISMEMBER', part[parts.LOCK_SET], tid) == 1
end

-- At a flush lock a transaction starts again: it must not wait with locks that the flush waits for. An expired one is deleted.
function locks.check_flush_lock(flush_lock)
  local deadline = string.match(redis.call('GET', flush_lock), ' (%d+)$')
  if not deadline then return end
  if clock.now() < tonumber(deadline) then return { 'gone' } end
  redis.call('DEL', flush_lock)
end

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
  for from = first, last, locks.VALUES_MAX do
    local to = from + (locks.VALUES_MAX - 1)
    if to > last then to = last end
    if redis.call('EXISTS', unpack(list, from, to)) > 0 then
      for i = from, to do
        local refusal = locks.holder(list[i], own)
        if refusal then return refusal end
      end
    end
  end
end

-- Checks the locks of a part's keys, x-locks first. `with_turnstiles` adds the turnstiles of the keys that tid only reads.
function locks.check_keys(part, tid, with_turnstiles)
  local first_read = part[parts.LAST_PAIR] + 2
  local list = {}
  for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do list[#list + 1] = part[i] end
  for i = first_read, part[parts.LAST_BLOCKER], 2 do list[#list + 1] = part[i] end
  for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do list[#list + 1] = part[i + 1] end
  if with_turnstiles then
    for i = first_read, part[parts.LAST_BLOCKER], 2 do list[#list + 1] = part[i + 1] end
  end
  return locks.conflict(list, 1, #list, tid)
end

-- Checks that no turnstile keeps tid from a new exclusive lock.
function locks.check_turnstiles(part, tid)
  local waiters = part[part[parts.LAST_PAIR] + 1]
  local owners = redis.call('HGETALL', waiters)
  -- A hold that grows passes, because the owner of the turnstile may be waiting for it to finish.
  if #owners == 0 or redis.call('SISMEMBER', part[parts.LOCK_SET], tid) == 1 then return end
  local prefix = parts.prefix(part)
  local exemptions = waiters .. string.match(tid, '^%x*')
  for at = 1, #owners, 2 do
    local owner, deadline = owners[at], owners[at + 1]
    if redis.call('HEXISTS', exemptions, owner) == 0 then
      for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do
        local turnstile = part[i + 1]
        local writes = redis.call('GET', prefix .. 'x:' .. turnstile) == owner .. ' ' .. deadline
        if writes or redis.call('HEXISTS', prefix .. 's:' .. turnstile, owner) == 1 then
          return { err = string.format('WEFTLOCKED %s %d', owner, (tonumber(deadline) or 0) - clock.now()) }
        end
      end
    end
  end
end

-- Takes the locks of tid, or renews those of its hold. `owner` is the value of an x-lock. The last write also stores `record_text`, if there
-- is one. Returns the error of a write that has failed. It overwrites names in `part` that `locks.check` needs.
function locks.take(part, tid, owner, is_held, record_text)
  local try = redis.pcall
  local last_pair = part[parts.LAST_PAIR]

  if not is_held then
    local reply = try('SADD', part[parts.LOCK_SET], tid)
    -- Watches of the lock set must notice new locks, even if tid has been left in it.
    if reply == 0 then
      reply = try('SREM', part[parts.LOCK_SET], tid)
      if reply == 1 then reply = try('SADD', part[parts.LOCK_SET], tid) end
    end
    if reply ~= 1 then return reply end
  end

  local first_shared = part[parts.LAST_BLOCKER] + 1
  if part[first_shared] then
    local lease_end = string.sub(owner, #tid + 2)
    for i = first_shared, #part do
      local reply = try('HSET', part[i], tid, lease_end)
      if type(reply) == 'table' then return reply end
    end
  end

  -- With a value in place of every second name, the record and the pairs are the arguments of MSET.
  for i = parts.FIRST_PAIR, last_pair, 2 do part[i + 1] = owner end
  local first = parts.FIRST_PAIR
  if record_text then
    first = parts.RECORD
    part[first + 1] = record_text
  end
  -- The slices go backwards, so that the last one has the record.
  for to = last_pair, first, -locks.VALUES_MAX do
    local from = to - (locks.VALUES_MAX - 1)
    if from < first then from = first end
    local reply = try('MSET', unpack(part, from, to))
    if reply.err then return reply end
  end
end

-- Undoes a `locks.take` that has ended in `failure`, and returns the refusal. If that names a missing right, weft needs no fence.
function locks.roll_back(part, tid, is_held, failure)
  local lock_set = part[parts.LOCK_SET]
  -- A hold releases its locks itself.
  if not is_held then
    local taken = parts.own_locks(part)
    locks.unlock(taken, 1, #taken, parts.prefix(part), tid)
  end
  return rights.check('SADD', lock_set, tid) or rights.check('MSET', lock_set, tid) or rights.check('HSET', lock_set, tid, '') or failure
end

-- Enters the locks of tid in the list of holds, so that they can be counted while no record names them.
function locks.add_to_holds(part, tid)
  redis.pcall('HSET', parts.prefix(part) .. 'h', tid, cmsgpack.pack(parts.own_locks(part)))
end

-- Removes them from that list, once a record names them.
function locks.remove_from_holds(part, tid)
  redis.pcall('HDEL', parts.prefix(part) .. 'h', tid)
end

-- Removes tid from the lock set. Without the right to SREM it moves tid to the record index, where a name without a record locks nothing.
function locks.leave(prefix, tid)
  if type(redis.pcall('SREM', prefix .. 'g', tid)) == 'table' then redis.call('SMOVE', prefix .. 'g', prefix .. 'r', tid) end
end

-- Releases the locks of tid that one DEL could not. `other_locks` has the number of its x-locks, then these, then the s-locks.
function locks.release_others(tid, other_locks)
  local last_exclusive = 1 + other_locks[1]
  for from = 2, last_exclusive, locks.VALUES_MAX do
    local to = math.min(from + locks.VALUES_MAX - 1, last_exclusive)
    redis.call('DEL', unpack(other_locks, from, to))
  end
  for i = last_exclusive + 1, #other_locks do redis.call('HDEL', other_locks[i], tid) end
end

-- Gives `key` the highest frequency, which later writes keep. A server that evicts by frequency takes fresh keys first. Others ignore FREQ.
function locks.make_frequent(key)
  local payload = redis.pcall('DUMP', key)
  if type(payload) == 'string' then redis.pcall('RESTORE', key, '0', payload, 'REPLACE', 'FREQ', '255') end
end

-- Gives the record, the locks and the lock set the highest frequency.
function locks.make_all_frequent(part)
  locks.make_frequent(part[parts.RECORD])
  for _, lock in ipairs(parts.own_locks(part)) do locks.make_frequent(lock) end
  locks.make_frequent(part[parts.LOCK_SET])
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

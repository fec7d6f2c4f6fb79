-- Locks. An x-lock is the string 'tid deadline', an s-lock a hash from tid to deadline.
--
-- `names` are the KEYS of prepare: the record, the x-locks of all keys, their s-locks, the keys, the gate. Each of the three lists begins
-- with the `exclusive` keys, so the locks that can block a transaction are adjacent. All of weft's names begin with `prefix`.
-- Lua passes on some 8,000 values at once, so long lists go in slices of 4,000.
local clock, record = require('clock'), require('record')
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

-- Whether tid still has all of its locks.
function locks.are_owned(names, exclusive, tid)
  local count, owner = (#names - 2) / 3, tid .. ' '
  for i = 2, 1 + exclusive do
    if string.find(redis.call('GET', names[i]) or '', owner, 1, true) ~= 1 then return false end
  end
  for i = 2 + count + exclusive, 1 + 2 * count do
    if redis.call('HEXISTS', names[i], tid) == 0 then return false end
  end
  return redis.call('SISMEMBER', names[#names], tid) == 1
end

-- The error for a turnstile that keeps tid from a new exclusive lock, or nil. The hash `waiters` names the owners of such turnstiles.
function locks.turnstile(names, prefix, exclusive, tid, waiters)
  local count, owners = (#names - 2) / 3, redis.call('HGETALL', waiters)
  -- A hold that grows passes, because the owner of the turnstile may be waiting for it to finish.
  if #owners == 0 or redis.call('SISMEMBER', names[#names], tid) == 1 then return end
  local exemptions = waiters .. string.match(tid, '^%x*')
  for at = 1, #owners, 2 do
    local owner, deadline = owners[at], owners[at + 1]
    if redis.call('HEXISTS', exemptions, owner) == 0 then
      for i = 2 + count, 1 + count + exclusive do
        local writes = redis.call('GET', prefix .. 'x:' .. names[i]) == owner .. ' ' .. deadline
        if writes or redis.call('HEXISTS', prefix .. 's:' .. names[i], owner) == 1 then
          return { err = string.format('WEFTLOCKED %s %d', owner, (tonumber(deadline) or 0) - clock.now()) }
        end
      end
    end
  end
end

-- The answer that keeps tid from its locks, or nil. If `is_held`, tid must have them already.
function locks.obstacle(names, prefix, exclusive, tid, is_held)
  local door, count = prefix .. 'x:' .. prefix, (#names - 2) / 3
  local waiters = prefix .. 's:' .. prefix .. 'y'
  local checked, last = names, is_held and 1 or 1 + count + exclusive
  -- A new shared lock also waits at its turnstile (`txn/wait/turnstile.rs`).
  if count > exclusive and not is_held then
    local all = { names[1], 0, 0, 0, 0 }
    for i = 2, 1 + 2 * count do all[i] = i <= last and names[i] or prefix .. 'x:' .. names[i] end
    checked, last = all, 1 + 2 * count
  end
  -- The server refuses this EXISTS if the slot is elsewhere, or moves key by key.
  local found = redis.pcall('EXISTS', door, waiters, unpack(checked, 1, last < 4000 and last or 4000))
  if found ~= 0 and type(found) == 'table' then return found end
  if is_held then
    if not locks.are_owned(names, exclusive, tid) then return { 'gone' } end
  end
  if found == 0 and last <= 4000 then return end

  if redis.call('EXISTS', names[1]) == 1 then
    local state = record.state_at(names[1])
    return state and { state } or { err = 'WEFTFORMAT ?' }
  end
  -- At the door of a flush a transaction starts again: it must not wait with locks that the flush waits for. One that holds its keys goes on.
  local deadline = not is_held and string.match(redis.call('GET', door) or '', ' (%d+)$')
  if deadline then
    if clock.now() < tonumber(deadline) then return { 'gone' } end
    redis.call('DEL', door)
  end
  local refusal = locks.conflict(checked, 2, last, tid)
  if refusal or is_held then return refusal end
  return locks.turnstile(names, prefix, exclusive, tid, waiters)
end

-- Takes the locks of tid, or renews them if `is_held`. With a `text`, it writes the record in the same command.
function locks.take(names, exclusive, tid, deadline, text, is_held)
  local call, count, gate, owner = redis.call, (#names - 2) / 3, names[#names], tid .. ' ' .. deadline
  local words, last = { names[1], text, names[2], owner }, 2 + 2 * exclusive
  for i = 3, 1 + exclusive do words[2 * i - 1], words[2 * i] = names[i], owner end
  for from = text and 1 or 3, last, 4000 do call('MSET', unpack(words, from, last < from + 3999 and last or from + 3999)) end
  -- Watches of the gate must notice new locks, even if tid has been left in it.
  if not is_held and call('SADD', gate, tid) == 0 then
    call('SREM', gate, tid)
    call('SADD', gate, tid)
  end
  for i = 2 + count + exclusive, 1 + 2 * count do call('HSET', names[i], tid, deadline) end
end

-- The locks among `names` that their transaction takes.
function locks.taken(names, exclusive)
  local count, taken = (#names - 2) / 3, {}
  for i = 1, count do taken[i] = names[i <= exclusive and 1 + i or 1 + count + i] end
  return taken
end

-- Releases the locks of tid. `own` are the KEYS of commit: the record, the locks that tid has taken, the keys, the gate.
function locks.release(own, exclusive, tid)
  local last = 1 + exclusive
  for from = 2, last, 4000 do redis.call('DEL', unpack(own, from, last < from + 3999 and last or from + 3999)) end
  for i = last + 1, #own / 2 do redis.call('HDEL', own[i], tid) end
end

-- Gives `key` the highest frequency, which later writes keep. A server that evicts by frequency takes fresh keys first. Others ignore FREQ.
function locks.make_frequent(key)
  local payload = redis.pcall('DUMP', key)
  if type(payload) == 'string' then redis.pcall('RESTORE', key, '0', payload, 'REPLACE', 'FREQ', '255') end
end

-- Gives the record, the locks and the gate the highest frequency.
function locks.make_all_frequent(names, exclusive)
  locks.make_frequent(names[1])
  for _, lock in ipairs(locks.taken(names, exclusive)) do locks.make_frequent(lock) end
  locks.make_frequent(names[#names])
end

return locks

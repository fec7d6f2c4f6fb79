-- All participants of one server: its slots, or its databases.
local clock, record = require('clock'), require('record')
local participants = {}

-- Calls `visit` for the participants of this server where weft has keys, or for `all` participants, until it returns true. `visit` gets the
-- prefix of the participant's internal keys and the database. If a database has few keys, listing their names takes less time than asking
-- some thousand participants. Then only keys count whose names end like the pattern `ending`, if there is one.
--
-- ARGV: the connection's database, or nothing for all databases from 0 on; then the prefixes of the internal keys of all participants of a
-- database. A call that declares a key is for that participant alone.
function participants.each(visit, all, ending)
  local only = tonumber(ARGV[1])
  if KEYS[1] then return visit(ARGV[2], only) end
  for db = only or 0, only or math.huge do
    -- Also the first one: an earlier call has ended in the last database.
    if not only and redis.pcall('SELECT', db).err then return end
    -- KEYS may be renamed.
    local names = not all and redis.call('DBSIZE') <= #ARGV[2] and redis.pcall('KEYS', '__weft:*' .. (ending or ''))
    if not names or names.err then
      for prefix in string.gmatch(ARGV[2], '%S+') do
        if visit(prefix, db) then return end
      end
    else
      local met = {}
      for _, key in ipairs(names) do
        local prefix = string.match(key, '^__weft:{%w+}') or '__weft:'
        if not met[prefix] and visit(prefix, db) then return end
        met[prefix] = true
      end
    end
  end
end

-- Adds to `found` the transactions that are prepared at a participant and, if `holds`, those that hold keys. If another node has the
-- participant, or may have it, adds the participant alone.
function participants.look(found, prefix, db, holds)
  local lock_set = prefix .. 'g'
  local count = redis.pcall('SCARD', lock_set)
  if type(count) == 'table' then
    found[#found + 1] = string.format('%d %s', db, prefix)
  elseif count > 0 then
    for _, tid in ipairs(redis.call('SMEMBERS', lock_set)) do
      if holds or record.state_at(prefix .. 't:' .. tid) == 'prepared' then found[#found + 1] = string.format('%d %s %s', db, prefix, tid) end
    end
  end
end

-- The number of weft's internal keys at a participant. The lock set names the prepared transactions. Each has a record, an x-lock for each key
-- that it will write, and a part in the s-locks of the others. The record index names the other records. One participant stores the texts
-- of clients' scripts. Adds to `found` what `look` does.
--
-- The list of holds names the locks of transactions without a record. The second result is true if the lock set names such a transaction. The
-- third is true if the list lacks it: its record may be lost, and the number lacks its locks.
function participants.count_own(found, prefix, db)
  local lock_set, index = prefix .. 'g', prefix .. 'r'
  local count = redis.pcall('EXISTS', lock_set, index, prefix .. 'h', prefix .. 'k', prefix .. 'm', prefix .. 'o', prefix .. 'u',
    prefix .. 'x:' .. prefix, prefix .. 'l:loaded', prefix .. 'l:run')
  if type(count) == 'table' then found[#found + 1] = string.format('%d %s', db, prefix) end
  if count == 0 or type(count) == 'table' then return 0 end
  -- The turns are counted above. A cache may have evicted either them or the record index.
  count = count + redis.call('SCARD', index) - redis.call('SISMEMBER', index, 'u')
  local counted, is_held, is_unknown = {}, false, false
  for _, tid in ipairs(redis.call('SMEMBERS', lock_set)) do
    local key = prefix .. 't:' .. tid
    if record.state_at(key) == 'prepared' then
      found[#found + 1] = string.format('%d %s %s', db, prefix, tid)
      local modes, keys = unpack(record.description_at(key), 4)
      count = count + 1
      for i = 1, #keys do
        local lock = prefix .. (string.sub(modes, i, i) == 's' and 's:' or 'x:') .. keys[i]
        if not counted[lock] then counted[lock], count = true, count + 1 end
      end
    else
      is_held, is_unknown = true, is_unknown or redis.call('HEXISTS', prefix .. 'h', tid) == 0
    end
  end
  local holds = is_held and redis.pcall('HGETALL', prefix .. 'h') or {}
  for i = 2, #holds, 2 do
    for _, lock in ipairs(cmsgpack.unpack(holds[i])) do
      if not counted[lock] then counted[lock], count = true, count + redis.call('EXISTS', lock) end
    end
  end
  return count, is_held, is_unknown
end

-- The keys at a participant that tid has locked exclusively. Its record names them, or else, if `holds` count, the list of holds.
function participants.written_by(tid, prefix, holds)
  local written = {}
  local key = prefix .. 't:' .. tid
  if record.state_at(key) == 'prepared' then
    local modes, keys = unpack(record.description_at(key), 4)
    for i = 1, #keys do
      -- This leaves out the mode n, of a key that prepare has found absent.
      if string.sub(modes, i, i) == 'x' then written[#written + 1] = keys[i] end
    end
    return written
  end
  local held = holds and redis.pcall('HGET', prefix .. 'h', tid)
  for _, lock in ipairs(type(held) == 'string' and cmsgpack.unpack(held) or {}) do
    written[#written + 1] = string.match(lock, '^x:(.*)', #prefix + 1)
  end
  return written
end

-- Adds to `absent` the keys at a participant that are locked exclusively and do not exist (`txn/keyspace/listing.rs`).
function participants.add_absent(absent, prefix, holds)
  -- The error for a slot that is elsewhere has no elements.
  for _, tid in ipairs(redis.pcall('SMEMBERS', prefix .. 'g')) do
    for _, key in ipairs(participants.written_by(tid, prefix, holds)) do
      if redis.pcall('EXISTS', key) == 0 then absent[#absent + 1] = key end
    end
  end
end

-- Whether tid has the flush locks, and its lease lasts. One participant stands for all of its server.
function participants.are_closed(tid)
  local is_closed = false
  participants.each(function(prefix)
    local flush_lock = redis.pcall('GET', prefix .. 'x:' .. prefix)
    local owner, deadline = string.match(type(flush_lock) == 'string' and flush_lock or '', '^(%S+) (%d+)$')
    is_closed = owner == tid and clock.now() < tonumber(deadline)
    -- A slot that is at another node says nothing: try the next.
    return type(flush_lock) ~= 'table'
  end, true)
  return is_closed
end

return participants

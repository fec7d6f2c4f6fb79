-- Notes how to undo the script's writes, in case weft refuses one of its commands: then nothing of the script may stay. Before the first
-- write to a small value it notes the whole value, as DUMP returns it. Of a large value it notes what a command changes, if the command is
-- among `ways` and has only options that are known here. The undo steps run from the last to the first. They leave a key alone that is as
-- it was, so that its watches hold. Command names have unusual capitals, by which weft recognizes them in the output of MONITOR.
local steps, kept, counted, must_leave = {}, {}, {}, false
-- For each command a letter for its way, the position of its first element and the distance to the next, and after a slash the most words
-- that it is known to have.
local ways = [[ set=g setex=g psetex=g setnx=g getset=g incr=g decr=g incrby=g decrby=g incrbyfloat=g getdel=g getex=g
  hset=f3,2 hmset=f3,2 hsetnx=f3,2/4 hincrby=f3,2/4 hincrbyfloat=f3,2/4 hdel=f3,1 sadd=m3,1 srem=m3,1 zadd=z zrem=z3,1 zincrby=z4,2/4
  zpopmin=p/3 zpopmax=p/3 zremrangebyrank=r/4 zremrangebyscore=r/4 lpush=l rpush=l lpushx=l rpushx=l lpop=l/3 rpop=l/3 lset=l/4 ltrim=l/4
  lrem=l/4 rpoplpush=l/3 lmove=l/5 xadd=x expire=t pexpire=t persist=t/2 ts.add=s ts.incrby=s ts.decrby=s
  append=b/3 setrange=b/4 setbit=b/4 smove=m4,1/4 spop=o/3 xack=a xtrim=c xdel=c
  bitfield=b lmpop=l linsert=l/5 zmpop=p zremrangebylex=r/4 geoadd=z expireat=t pexpireat=t
  hexpire=f3,1 hpexpire=f3,1 hexpireat=f3,1 hpexpireat=f3,1 hpersist=f3,1 hgetdel=f3,1 hgetex=f3,1 hsetex=f3,1
  del=d unlink=d rename=n/3 renamenx=n/3 xreadgroup=e xclaim=e xautoclaim=e ]]
local large = { f = 'hashtable', m = 'hashtable', o = 'hashtable', z = 'skiplist', p = 'skiplist', r = 'skiplist', l = 'quicklist', x = 'stream' }
local expiring_fields = (real.REDIS_VERSION_NUM or 0) >= 0x070400 or (real.VALKEY_VERSION_NUM or 0) >= 0x090000
local function ask(...)
  local reply = real.pcall(...)
  if type(reply) ~= 'table' or not reply.err then return reply end
end
-- XGROUP HELP tells a backup or a migration that this XSETID is weft's own (`ops/copier/streams.rs`).
local function set_id(...) return ask('xSETID', ...) and ask('xGROUP', 'HELP') end
local function step(...) steps[#steps + 1] = { ... } end

-- Whether the server has and allows a command. Without its commands, a way gives place to the whole value.
local function may(...)
  local is_known, is_allowed = pcall(real.acl_check_cmd, ...)
  return is_known and is_allowed
end

-- The argument at `index` as an integer, or `default`. A greater count would not come back from Lua in digits, and no value is that long.
local function integer(args, index, default)
  local number = tonumber(args[index])
  return number and number == number and math.floor(math.max(math.min(number, 2 ^ 48), -2 ^ 48)) or default
end

-- The position of the first word from `index` on that is not among `options`.
local function behind(options, args, index)
  while find(options, ' ' .. option(args, index) .. ' ', 1, true) do index = index + 1 end
  return index
end

-- The digits of a time, which Lua may have rounded up beyond the latest one.
local function moment(time) return format('%.0f', math.min(math.max(time, 0), 2 ^ 63 - 1024)) end

-- The reply to a command that answers names and values, as a table.
local function facts_of(...)
  local facts, info = {}, ask(...) or {}
  for at = 1, #info, 2 do facts[type(info[at]) == 'table' and info[at].ok or info[at]] = info[at + 1] end
  return facts
end

-- Notes the compaction rules from and to a time series. Its DUMP leaves them out.
local function keep_rules(name)
  for _, source in ipairs({ name, facts_of('tS.INFO', name).sourceKey or nil }) do
    for _, rule in ipairs(facts_of('tS.INFO', source).rules or {}) do
      if source == name or rule[1] == name then
        step('tS.CREATERULE', source, rule[1], 'AGGREGATION', rule[3].ok or rule[3], rule[2], rule[4])
      end
    end
  end
end

-- Notes the whole value of `name`. If it is a string and `is_text`, GET replaces the slower DUMP.
local function keep(name, is_text)
  kept[name] = 'all'
  local expires = ask('pEXPIRETIME', name)
  if expires == -2 then return step('uNLINK', name) end
  local value = is_text and ask('gET', name)
  -- Servers store numbers in a form of their own, which DUMP preserves.
  is_text = value and not find(value, '^%-?%d+$')
  value = is_text and value or ask('dUMP', name)
  -- The DUMP of a module's value begins with 7.
  local is_series = not is_text and byte(value or '') == 7 and ask('tYPE', name).ok == 'TSDB-TYPE'
  if is_series then keep_rules(name) end
  local encoding = not is_text and ask('oBJECT', 'ENCODING', name)
  if encoding == 'stream' and (real.REDIS_VERSION_NUM or 0) >= 0x080000 and find(rights, 'a', 1, true) then
    -- Redis 8 refuses its own DUMP of some trimmed streams. With an expiry in the past, this trial stores nothing.
    must_leave = must_leave or find(real.pcall('rESTORE', notes .. '-', 1, value, 'ABSTTL').err or '', 'Bad data', 1, true)
  end
  steps[#steps + 1] = function()
    local is_same = ask(is_text and 'gET' or 'dUMP', name) == value and (is_text or ask('oBJECT', 'ENCODING', name) == encoding)
    if is_same and not is_series and ask('pEXPIRETIME', name) == expires then return end
    if not is_text then return ask('rESTORE', name, moment(expires), value, 'REPLACE', 'ABSTTL') end
    ask('sET', name, value)
    if expires > 0 then ask('pEXPIREAT', name, moment(expires)) end
  end
end

local function keep_expiry(name)
  local expires = ask('pEXPIRETIME', name)
  steps[#steps + 1] = function()
    if ask('pEXPIRETIME', name) == expires then return end
    if expires > 0 then ask('pEXPIREAT', name, moment(expires)) else ask('pERSIST', name) end
  end
end

-- Returns a function that needs the time of a new sample. Only the module itself can take a sample out of the buckets of its rules.
local function keep_sample(name, command, args)
  local old = command == 'ts.add' and (ask('tS.RANGE', name, args[3], args[3]) or {})[1] or ask('tS.GET', name) or {}
  return function(time)
    if time ~= old[1] then return step('tS.DEL', name, time, time) end
    step('tS.ADD', name, time, old[2].ok or old[2], 'ON_DUPLICATE', 'LAST')
  end
end

-- Notes the bytes that a command overwrites in a string, and its length. No command shortens a string in place, so that undo copies it.
local function keep_bytes(name, command, args, n)
  for at = 3, command == 'bitfield' and n or 0 do
    local width, index = match(option(args, at), '^[iu](%d+)$'), match(option(args, at + 1), '^#(%d+)$')
    local bit = width and (index and index * width or integer(args, at + 1))
    -- A field lies within nine bytes.
    if bit then keep_bytes(name, 'setrange', { [3] = bit / 8, [4] = '123456789' }) end
  end
  local length, offset = ask('sTRLEN', name), math.max(integer(args, 3, 0), 0)
  local from = command == 'append' and length or command == 'setbit' and math.floor(offset / 8) or offset
  local to = from + (command == 'setrange' and #tostring(word(args, 4)) or 0)
  local bytes = ask('gETRANGE', name, from, to)
  steps[#steps + 1] = function()
    if ask('sTRLEN', name) > length then ask('sET', name, ask('gETRANGE', name, 0, length - 1), 'KEEPTTL') end
    if ask('gETRANGE', name, from, to) ~= bytes then ask('sETRANGE', name, from, bytes) end
  end
end

-- Returns a function that needs the reply to SPOP: a member, an array, or a set of RESP3.
local function keep_members(name)
  return function(reply)
    if type(reply) ~= 'table' then reply = { reply or nil } end
    for _, member in ipairs(reply) do step('sADD', name, member) end
    for member in pairs(reply.set or {}) do step('sADD', name, member) end
  end
end

-- The value of a field of a hash, and when it expires.
local function field_of(name, field)
  local value = ask('hGET', name, field)
  local expires = value and expiring_fields and ask('hPEXPIRETIME', name, 'FIELDS', 1, field)
  return value, expires and expires[1] or -1
end

local function keep_field(name, field)
  local value, expires = field_of(name, field)
  steps[#steps + 1] = function()
    local value_now, expires_now = field_of(name, field)
    if value_now == value and expires_now == expires then return end
    if value then ask('hSET', name, field, value) else ask('hDEL', name, field) end
    if expires > 0 then ask('hPEXPIREAT', name, moment(expires), 'FIELDS', 1, field) end
  end
end

local function keep_scores(name, pairs)
  for index = 1, pairs and #pairs or 0, 2 do step('zADD', name, pairs[index + 1], pairs[index]) end
end

local function keep_elements(name, way, args, first, last, every)
  for index = first, last, every do
    local element = args[index]
    if way == 'f' then
      keep_field(name, element)
    elseif way == 'm' then
      step(ask('sISMEMBER', name, element) == 1 and 'sADD' or 'sREM', name, element)
    else
      local score = ask('zSCORE', name, element)
      if score then step('zADD', name, score, element) else step('zREM', name, element) end
    end
  end
end

-- Notes the elements that a command removes at `side` of a list, or, below, the number that it adds there. The list's length shows whether
-- the command has failed and so changed nothing.
local function keep_taken(name, length, side, values)
  steps[#steps + 1] = function()
    if ask('lLEN', name) == length then return end
    for index = 1, #values do ask(side == 'L' and 'lPUSH' or 'rPUSH', name, values[side == 'L' and #values + 1 - index or index]) end
  end
end
local function keep_popped(name, length, side, times)
  keep_taken(name, length, side, side == 'L' and ask('lRANGE', name, 0, times - 1) or side == 'R' and ask('lRANGE', name, -times, -1))
end
local function keep_pushed(name, length, side)
  steps[#steps + 1] = function()
    for _ = length + 1, ask('lLEN', name) do ask(lower(side) .. 'POP', name) end
  end
end

local function keep_list(name, command, args)
  local length, side = ask('lLEN', name), upper(sub(command, 1, 1))
  if command == 'rpoplpush' or command == 'lmove' then
    local sides = { left = 'L', right = 'R' }
    local from, to = 'R', 'L'
    if command == 'lmove' then from, to = sides[option(args, 4)], sides[option(args, 5)] end
    if args[2] == args[3] or not from or not to then return keep(name) end
    if name == args[2] then return keep_popped(name, length, from, 1) end
    keep_pushed(name, length, to)
  elseif command == 'lmpop' then
    local at = 3 + integer(args, 2, 0)
    keep_popped(name, length, option(args, at) == 'left' and 'L' or 'R', math.max(integer(args, at + 2, 1), 1))
  elseif command == 'linsert' then
    local place = may('lREM', name, 1, '') and (ask('lPOS', name, args[4]) or 0) + (option(args, 3) == 'after' and 1 or 0)
    if not place then return keep(name) end
    steps[#steps + 1] = function()
      if ask('lLEN', name) > length and ask('lSET', name, place, token) then ask('lREM', name, 1, token) end
    end
  elseif find(command, 'push', 1, true) then
    keep_pushed(name, length, side)
  elseif find(command, 'pop', 1, true) then
    keep_popped(name, length, side, math.max(integer(args, 3, 1), 1))
  elseif command == 'lset' then
    local value = ask('lINDEX', name, args[3])
    -- Some servers cut a huge index to 32 bits for LSET, and not for LINDEX.
    if value then step('lSET', name, args[3], value) else keep(name) end
  elseif command == 'ltrim' then
    local from, to = integer(args, 3, 0), integer(args, 4, -1)
    from, to = from < 0 and math.max(length + from, 0) or from, to < 0 and length + to or to
    if from > to or from >= length then return keep(name) end
    local rest = ask('lRANGE', name, to + 1, -1)
    -- The second of two steps finds another length.
    if from > 0 then keep_taken(name, length, 'L', ask('lRANGE', name, 0, from - 1)) end
    if #rest > 0 then keep_taken(name, length, 'R', rest) end
  elseif command == 'lrem' then
    local times, value = integer(args, 3, 0), args[4]
    local places = ask('lPOS', name, value, 'RANK', times < 0 and -1 or 1, 'COUNT', math.abs(times)) or {}
    table.sort(places)
    steps[#steps + 1] = function()
      if ask('lLEN', name) == length then return end
      for _, place in ipairs(places) do
        local there = ask('lINDEX', name, place)
        if place == 0 then
          ask('lPUSH', name, value)
        elseif not there then
          ask('rPUSH', name, value)
        else
          -- LINSERT finds an element by its value, so the element gets a unique one for a moment.
          ask('lSET', name, place, token)
          ask('lINSERT', name, 'BEFORE', token, value)
          ask('lSET', name, place + 1, there)
        end
      end
    end
  end
end

local function is_before(entry, other)
  local time, sequence = match(entry[1], '(%d+)-(%d+)')
  local other_time, other_sequence = match(other[1], '(%d+)-(%d+)')
  if time == other_time then time, other_time = sequence, other_sequence end
  return #time < #other_time or #time == #other_time and time < other_time
end

-- Puts those of `entries`, a table by ID, back that a stream has lost since it had the facts `before`. No command adds an entry before
-- later ones, so this adds all of them anew. The groups stay as they are.
local function put_back(name, entries, before)
  local facts, lost, all = facts_of('xINFO', 'STREAM', name), {}, {}
  for id, entry in pairs(entries) do
    if not is_before({ before['last-generated-id'] }, entry) and not ask('xRANGE', name, id, id)[1] then lost[#lost + 1] = entry end
  end
  if not lost[1] then return end
  table.sort(lost, function(entry, other) return is_before(other, entry) end)
  for _, entry in ipairs(ask('xRANGE', name, '-', '+')) do
    -- Lua could not pass on such an entry, and the stream would stay half built.
    if #entry[2] > 7900 then return end
    while lost[1] and is_before(lost[#lost], entry) do all[#all + 1] = table.remove(lost) end
    all[#all + 1] = entry
  end
  while lost[1] do all[#all + 1] = table.remove(lost) end
  local last, deleted = facts['last-generated-id'], before['max-deleted-entry-id']
  ask('xTRIM', name, 'MAXLEN', 0)
  if facts['max-deleted-entry-id'] ~= '0-0' then set_id(name, last, 'MAXDELETEDID', '0-1') end
  set_id(name, '0-1')
  for _, entry in ipairs(all) do ask('xADD', name, entry[1], unpack(entry[2])) end
  set_id(name, last, 'ENTRIESADDED', facts['entries-added'], 'MAXDELETEDID', deleted)
end

-- Notes the entries that a command may remove from a stream. Returns false if only the whole value serves. A script that is likely to be
-- undone leaves for its run on copies at once, because this undo is slow.
local taken, redelivered = {}, {}
local function keep_entries(name, entries)
  if not entries or not entries[1] then return entries end
  if not taken[name] then
    local facts = facts_of('xINFO', 'STREAM', name)
    if (facts.length or 0) <= 1000 or facts['first-entry'][1] == '0-1' or (facts['pids-tracked'] or 0) > 0 then return false end
    if not may('xADD', name, '*', '', '') or not may('xRANGE', name, '-', '+') then return false end
    local lost, later = {}, {}
    must_leave, taken[name], redelivered[name] = must_leave or find(rights, 'r', 1, true), lost, later
    steps[#steps + 1] = function()
      put_back(name, lost, facts)
      for index = #later, 1, -1 do later[index]() end
    end
  end
  for _, entry in ipairs(entries) do
    if #entry[2] > 7900 then return false end
    taken[name][entry[1]] = entry
  end
  return true
end

-- The position of the last word of the trim that begins at `first` of `args`, and that of its threshold. Nothing if there is no trim.
local function trim_at(args, first)
  if option(args, first) ~= 'maxlen' and option(args, first) ~= 'minid' then return end
  local at = first + ((args[first + 1] == '~' or args[first + 1] == '=') and 2 or 1)
  return option(args, at + 1) == 'limit' and at + 2 or at, at
end

-- The entries that this trim may remove, after so many are `added`. False if a DUMP is cheaper.
--
-- With `~` a server trims whole nodes, and mostly nothing, which no read tells. So in a long stream, this raises the MAXLEN in `args` until
-- an average node is due. Otherwise each call would read half a node.
local function trimmed(name, args, first, added)
  local length, last, at = ask('xLEN', name), trim_at(args, first)
  local is_by_id, limit, most = option(args, first) == 'minid', last > at and integer(args, last, 0) or 0, 500 + math.floor(length / 16)
  local count = math.min(is_by_id and length or length + added - integer(args, at, 0), limit > 0 and limit or length, most + 1)
  if not is_by_id and args[first + 1] == '~' and length > 1000 and count > 0 and last == at and find(option(args, at), '^[1-9]%d*$')
    and count < math.floor(length / (facts_of('xINFO', 'STREAM', name)['radix-tree-keys'] or length)) then
    args[at], count = length + added, 0
  end
  local entries = count <= 0 and {}
    or may('xRANGE', name, '-', '+') and ask('xRANGE', name, '-', is_by_id and '(' .. option(args, at) or '+', 'COUNT', count)
  return entries and #entries <= most and entries
end

-- The entries that an XDEL or XTRIM may remove.
local function removed(name, command, args, n)
  if command == 'xtrim' then return trim_at(args, 3) == n and trimmed(name, args, 3, 0) end
  local entries = {}
  for index = 3, n do
    local id = gsub(option(args, index), '^[^-]+$', '%0-0')
    entries[#entries + 1] = (ask('xREVRANGE', name, id, id) or {})[1]
  end
  return entries
end

-- Notes what an XADD trims. Returns a function that needs the ID.
local function keep_stream(name, args)
  local harmless = ' nomkstream keepref '
  local first = behind(harmless, args, 3)
  local last = trim_at(args, first)
  local id = option(args, last and behind(harmless, args, last + 1) or first)
  if id ~= '*' and not find(id, '^%d') or last and not keep_entries(name, trimmed(name, args, first, 1)) then return keep(name) end
  return function(added)
    if added then step('xDEL', name, added) end
  end
end

-- Notes the counters of a stream, which XDEL does not take back. Returns false if only the whole value can restore them.
local function keep_counters(name)
  local facts = facts_of('xINFO', 'STREAM', name)
  local last, deleted = facts['last-generated-id'], facts['max-deleted-entry-id']
  if not last or last == '0-0' then return false end
  steps[#steps + 1] = function()
    local now = facts_of('xINFO', 'STREAM', name)['last-generated-id']
    if now == last then return end
    -- A server takes no last ID below the last deleted one, so that goes back first. No command resets it to none: that trace stays.
    set_id(name, now, 'ENTRIESADDED', facts['entries-added'], 'MAXDELETEDID', deleted == '0-0' and '0-1' or deleted)
    set_id(name, last)
  end
  return true
end

-- Notes a delivery, as XPENDING gives it. Returns false if XCLAIM cannot bring it back: it needs a consumer, and its entry.
local function keep_delivery(name, group, before)
  -- A later command may remove the entry, so this undo must follow the one that puts all entries back.
  local undo, id = redelivered[name] or steps, before[1]
  if (before[2] or '') == '' or not ask('xREVRANGE', name, id, id)[1] then return false end
  undo[#undo + 1] = function()
    local now = (ask('xPENDING', name, group, id, id, 1) or {})[1]
    if now and now[2] == before[2] and now[3] == before[3] and now[4] == before[4] then return end
    ask('xCLAIM', name, group, before[2], 0, id, 'IDLE', before[3], 'RETRYCOUNT', before[4], 'FORCE', 'JUSTID')
  end
  return true
end

-- Notes the deliveries of the IDs from `first` to `last` of `args`. Returns false if only the whole value serves.
local function keep_deliveries(name, args, first, last)
  for index = first, last do
    local id = option(args, index)
    local before = (ask('xPENDING', name, args[3], id, id, 1) or {})[1]
    if before and (before[1] ~= id or not keep_delivery(name, args[3], before)) then return false end
  end
  return true
end

-- Notes where a group stands, and whether it has a consumer. Returns false if only the whole value serves.
local function keep_group(name, group, consumer)
  local undo, last, read, is_new = redelivered[name] or steps, nil, nil, true
  for _, facts in ipairs(ask('xINFO', 'GROUPS', name) or {}) do
    if facts[2] == group then last, read = facts[8], facts[10] or -1 end
  end
  local consumers = last and ask('xINFO', 'CONSUMERS', name, group)
  -- A group that was set back delivers entries that are pending already.
  if not consumers or (ask('xPENDING', name, group, '(' .. last, '+', 1) or { true })[1] then return false end
  for _, facts in ipairs(consumers) do is_new = is_new and facts[2] ~= consumer end
  undo[#undo + 1] = function()
    for _, delivery in ipairs(ask('xPENDING', name, group, '(' .. last, '+', 2 ^ 31)) do ask('xACK', name, group, delivery[1]) end
    ask('xGROUP', 'SETID', name, group, last, 'ENTRIESREAD', read)
    if is_new then ask('xGROUP', 'DELCONSUMER', name, group, consumer) end
  end
  return true
end

-- Notes what XREADGROUP, XCLAIM or XAUTOCLAIM changes. Returns false if only the whole value serves.
local function keep_reading(name, command, args, n)
  local group, consumer, pending = word(args, 3), word(args, 4), {}
  if command == 'xreadgroup' and option(args, 2) ~= 'group' or not keep_group(name, group, consumer) then return false end
  if command == 'xclaim' then
    for index = 6, n do
      if not find(option(args, index), '^%d+%-%d+$') and option(args, index) ~= 'justid' then return false end
    end
    return keep_deliveries(name, args, 6, n)
  elseif command == 'xautoclaim' then
    -- It looks at ten deliveries for each that it may take.
    local count = option(args, 7) == 'count' and integer(args, 8, 0) or 100
    pending = behind(' justid ', args, option(args, 7) == 'count' and 9 or 7) > n and ask('xPENDING', name, group, args[6], '+', 10 * count)
  else
    local at, count = behind(' noack ', args, 5), 0
    if option(args, at) == 'count' then at, count = behind(' noack ', args, at + 2), integer(args, at + 1, 0) end
    if option(args, at) ~= 'streams' then return false end
    for index = at + 1, (n + at) / 2 do
      local after = gsub(option(args, index + (n - at) / 2), '^%d+$', '%0-0')
      if args[index] == name and after ~= '>' then
        pending = pending and not pending[1] and ask('xPENDING', name, group, '(' .. after, '+', count > 0 and count or 2 ^ 31, consumer)
      end
    end
  end
  for _, before in ipairs(pending or {}) do
    if not keep_delivery(name, group, before) then return false end
  end
  return pending
end

local function is_large(name) return (ask('mEMORY', 'USAGE', name) or 0) > 16384 end

-- Keeps a value that is about to be deleted under an internal name, and leaves an empty string in its place. Returns false if a client may
-- hear the key events of that. The time to live is for a script that ends with an error, which never reaches `drop`.
local spares = {}
local function set_aside(name)
  local spare = base .. 'c:' .. token .. ':' .. #spares
  local is_unheard = ask('pUBSUB', 'NUMPAT') == 0 and not (ask('pUBSUB', 'CHANNELS', '__key*') or { true })[1]
  if not (is_unheard and may('sET', name, '') and may('pERSIST', name) and may('pEXPIRE', spare, 1) and ask('rENAME', name, spare)) then
    return false
  end
  ask('pEXPIRE', spare, 10000)
  ask('sET', name, '')
  step('rENAME', spare, name)
  spares[#spares + 1], kept[name] = spare, 'all'
  return true
end

-- Returns a function that needs the reply to a rename. The value goes back the same way, so all later writes to both names are noted anew.
local function keep_name(from, to)
  return function(reply)
    if reply == 0 then return end
    step('rENAME', to, from)
    for _, facts in ipairs({ kept, counted, taken, redelivered }) do facts[from], facts[to] = nil, nil end
  end
end

-- Whether what `command` does to `name` can be noted in its `way`.
local function fits(way, name, command, args, n)
  if way == 't' then
    -- An earlier time deletes the key.
    local earliest = find(command, 'at$') and ((ask('tIME') or { math.huge })[1] + 2) * (command == 'expireat' and 1 or 1000) or 0
    return command == 'persist' or integer(args, 3, 0) > earliest and behind(' nx xx gt lt ', args, 4) > n
  end
  if way == 'b' then return may('sTRLEN', name) and (ask('sTRLEN', name) or 0) > 1024 and may('sETRANGE', name, 0, '') end
  -- Once a value is set aside, the command must not fail.
  if way == 'd' then
    for index = 2, n do
      if type(args[index]) ~= 'string' then return false end
    end
    return is_large(name) and may(unpack(args, 1, n))
  end
  if way == 'n' then return is_large(name) and args[2] ~= args[3] and may('rENAME', args[2], args[3]) and ask('eXISTS', args[2]) == 1 end
  if way == 'e' and not (is_large(name) and may('xACK', name, '', 0) and may('xGROUP', 'SETID', name, '', 0)) then return false end
  if way == 'a' or way == 'e' then return may('xPENDING', name, '') and may('xCLAIM', name, '', '', 0, 0) end
  if way == 'c' then return ask('xLEN', name) end
  if way == 's' then
    local facts = facts_of('tS.INFO', name)
    return facts.sourceKey or facts.rules and facts.rules[1]
  end
  if not large[way] or ask('oBJECT', 'ENCODING', name) ~= large[way] then return false end
  if way ~= 'x' or counted[name] then return true end
  counted[name] = true
  return keep_counters(name)
end

-- Called before `command` writes the keys `names`. Returns the number of words in `args` now, and a function that needs the reply if the
-- command succeeds. Returns false if the script is to run on copies instead.
local function note(command, args, n, names)
  local done
  local _, at = find(ways, ' ' .. command .. '=', 1, true)
  local way, first, every, most = match(ways, '^(%l)(%d*),?(%d*)/?(%d*)', at and at + 1 or #ways)
  if n > (tonumber(most) or n) then way = nil end
  if command == 'zadd' or command == 'geoadd' then
    every = command == 'zadd' and 2 or 3
    first = behind(' nx xx gt lt ch incr ', args, 3) + every - 1
    if not tonumber(args[first + 1 - every]) then way = nil end
  end
  if resp == 3 then real.setresp(2) end
  for _, name in ipairs(names) do
    if kept[name] ~= 'all' then
      local in_part = fits(way, name, command, args, n)
      if in_part and not kept[name] then
        kept[name] = 'part'
        keep_expiry(name)
      end
      if not in_part then
        -- SETBIT and BITFIELD may change nothing but the encoding, which GET does not show.
        keep(name, way == 'g' or way == 'b' and not find(command, 'bit', 1, true))
      elseif way == 'b' then
        keep_bytes(name, command, args, n)
      elseif way == 'o' then
        done = keep_members(name)
      elseif way == 'a' then
        if not keep_deliveries(name, args, 4, n) then keep(name) end
      elseif way == 'e' then
        if not keep_reading(name, command, args, n) then keep(name) end
      elseif way == 'n' and name == args[2] then
        done = keep_name(name, args[3])
      elseif way == 'n' or way == 'd' then
        if command ~= 'renamenx' and not set_aside(name) then keep(name) end
      elseif way == 'c' then
        if not keep_entries(name, removed(name, command, args, n)) then keep(name) end
      elseif way == 'l' then
        keep_list(name, command, args)
      elseif way == 'x' then
        done = keep_stream(name, args)
      elseif way == 's' then
        done = keep_sample(name, command, args)
      elseif way == 'p' then
        local side = command == 'zmpop' and 3 + integer(args, 2, 0) or 1
        local last, is_min = math.max(integer(args, side + 2, 1), 1) - 1, find(option(args, side), 'min', 1, true)
        keep_scores(name, is_min and ask('zRANGE', name, 0, last, 'WITHSCORES') or ask('zRANGE', name, -last - 1, -1, 'WITHSCORES'))
      elseif command == 'zremrangebylex' then
        -- Among members of different scores, ZRANGE may find others than the command removes.
        local low, high = ask('zRANGE', name, 0, 0, 'WITHSCORES'), ask('zRANGE', name, -1, -1, 'WITHSCORES')
        local members = low[2] == high[2] and ask('zRANGE', name, args[3], args[4], 'BYLEX')
        if members then keep_elements(name, 'z', members, 1, #members, 1) else keep(name) end
      elseif way == 'r' then
        keep_scores(name, ask(command == 'zremrangebyrank' and 'zRANGE' or 'zRANGEBYSCORE', name, args[3], args[4], 'WITHSCORES'))
      elseif way ~= 't' then
        keep_elements(name, way, args, tonumber(first), n, tonumber(every))
      end
    end
  end
  if resp == 3 then real.setresp(3) end
  return not must_leave and n, done
end

local function take_back()
  if #steps == 0 then return end
  real.setresp(2)
  for index = #steps, 1, -1 do
    if type(steps[index]) == 'table' then ask(unpack(steps[index])) else steps[index]() end
  end
end

-- Called when the script has returned.
local function drop()
  for _, spare in ipairs(spares) do ask('uNLINK', spare) end
end

return { note = note, take_back = take_back, drop = drop }

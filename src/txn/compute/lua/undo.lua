-- Notes how to undo the script's writes, in case weft refuses one of its commands: then nothing of the script may stay. Before the first
-- write to a small value it notes the whole value, as DUMP returns it. Of a large value it notes what a command changes, if the command is
-- among `ways`. The undo steps run from the last to the first. Command names have unusual capitals, by which weft recognizes them in the
-- output of MONITOR.
local steps, kept, counted = {}, {}, {}
local ways = [[ set=g setex=g psetex=g setnx=g getset=g incr=g decr=g incrby=g decrby=g incrbyfloat=g append=g setrange=g getdel=g getex=g
  hset=f3,2 hmset=f3,2 hsetnx=f3,2 hincrby=f3,2 hincrbyfloat=f3,2 hdel=f3,1 sadd=m3,1 srem=m3,1 zadd=z zrem=z3,1 zincrby=z4,2
  zpopmin=p zpopmax=p zremrangebyrank=r zremrangebyscore=r lpush=l rpush=l lpushx=l rpushx=l lpop=l rpop=l lset=l ltrim=l lrem=l rpoplpush=l
  lmove=l xadd=x expire=t pexpire=t persist=t ]]
local large = { f = 'hashtable', m = 'hashtable', z = 'skiplist', p = 'skiplist', r = 'skiplist', l = 'quicklist', x = 'stream' }
local expiring_fields = (real.REDIS_VERSION_NUM or 0) >= 0x070400 or (real.VALKEY_VERSION_NUM or 0) >= 0x090000
local function ask(...)
  local reply = real.pcall(...)
  if type(reply) ~= 'table' or not reply.err then return reply end
end
local function step(...) steps[#steps + 1] = { ... } end

-- Notes the whole value of `name`. If it is a string and `is_text`, GET replaces the slower DUMP.
local function keep(name, is_text)
  kept[name] = 'all'
  local expires = ask('pEXPIRETIME', name)
  if expires == -2 then return step('uNLINK', name) end
  local text = is_text and ask('gET', name)
  -- Servers store numbers in a form of their own, which DUMP preserves.
  if not text or find(text, '^%-?%d+$') then
    return step('rESTORE', name, expires > 0 and expires or 0, ask('dUMP', name), 'REPLACE', 'ABSTTL')
  end
  if expires > 0 then step('pEXPIREAT', name, expires) end
  step('sET', name, text)
end

local function keep_scores(name, pairs)
  for index = 1, pairs and #pairs or 0, 2 do step('zADD', name, pairs[index + 1], pairs[index]) end
end

local function keep_elements(name, way, args, first, last, every)
  for index = first, last, every do
    local element = args[index]
    if way == 'f' then
      local value = ask('hGET', name, element)
      local expires = value and expiring_fields and ask('hPEXPIRETIME', name, 'FIELDS', 1, element)
      if expires and expires[1] > 0 then step('hPEXPIREAT', name, expires[1], 'FIELDS', 1, element) end
      if value then step('hSET', name, element, value) else step('hDEL', name, element) end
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
    local moves = command == 'lmove'
    if args[2] == args[3] then return keep(name) end
    if name == args[2] then return keep_popped(name, length, moves and upper(sub(args[4] or 'L', 1, 1)) or 'R', 1) end
    keep_pushed(name, length, moves and upper(sub(args[5] or 'L', 1, 1)) or 'L')
  elseif find(command, 'push', 1, true) then
    keep_pushed(name, length, side)
  elseif find(command, 'pop', 1, true) then
    keep_popped(name, length, side, math.max(tonumber(args[3]) or 1, 1))
  elseif command == 'lset' then
    local value = ask('lINDEX', name, args[3])
    if value then step('lSET', name, args[3], value) end
  elseif command == 'ltrim' then
    local from, to = tonumber(args[3]) or 0, tonumber(args[4]) or -1
    from, to = from < 0 and math.max(length + from, 0) or from, to < 0 and length + to or to
    if from > to or from >= length then return keep(name) end
    local behind = ask('lRANGE', name, to + 1, -1)
    -- The second of two steps finds another length.
    if from > 0 then keep_taken(name, length, 'L', ask('lRANGE', name, 0, from - 1)) end
    if #behind > 0 then keep_taken(name, length, 'R', behind) end
  elseif command == 'lrem' then
    local times, value = tonumber(args[3]) or 0, args[4]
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

-- Returns the number of arguments now, and a function that needs the ID. With an approximate MAXLEN the server decides when it trims. It
-- could have trimmed just before the script. So this trims now, which needs no undo, and removes the option from the XADD. The stream may
-- end up one entry longer.
local function keep_stream(name, args, n)
  local index = 3
  while index < n do
    local word = lower(args[index])
    if word == 'maxlen' or word == 'minid' then
      local about = args[index + 1] == '~'
      local at = index + ((about or args[index + 1] == '=') and 2 or 1)
      local excess = word == 'maxlen' and ask('xLEN', name) - (tonumber(args[at]) or 0)
      if excess and excess >= 0 and excess < 200 and about then
        local last = lower(args[at + 1] or '') == 'limit' and at + 2 or at
        ask('xTRIM', name, unpack(args, index, last))
        for _ = index, last do table.remove(args, index) end
        n = n - (last - index + 1)
      elseif not excess or excess >= 0 then
        keep(name)
        return n
      end
      break
    elseif word ~= 'nomkstream' then
      break
    end
    index = index + 1
  end
  return n, function(id)
    if id then step('xDEL', name, id) end
  end
end

local function stream_facts(name)
  local facts, info = {}, ask('xINFO', 'STREAM', name) or {}
  for at = 1, #info, 2 do facts[info[at]] = info[at + 1] end
  return facts
end

-- Notes the counters of a stream, which XDEL does not take back. Returns false if only the whole value can restore them.
local function keep_counters(name)
  local facts = stream_facts(name)
  local last, deleted = facts['last-generated-id'], facts['max-deleted-entry-id']
  if not last or last == '0-0' then return false end
  steps[#steps + 1] = function()
    local now = stream_facts(name)['last-generated-id']
    if now == last then return end
    -- A server takes no last ID below the last deleted one, so that goes back first. No command resets it to none: that trace stays.
    ask('xSETID', name, now, 'ENTRIESADDED', facts['entries-added'], 'MAXDELETEDID', deleted == '0-0' and '0-1' or deleted)
    ask('xSETID', name, last)
  end
  return true
end

-- Called before `command` writes the keys `names`. Returns the number of words in `args` now, and a function that needs the reply if the
-- command succeeds.
local function note(command, args, n, names)
  local done
  local _, at = find(ways, ' ' .. command .. '=', 1, true)
  local way, first, every = match(ways, '^(%l)(%d*),?(%d*)', at and at + 1 or #ways)
  if resp == 3 then real.setresp(2) end
  for _, name in ipairs(names) do
    if kept[name] ~= 'all' then
      local in_part = way == 't' and (command == 'persist' or (tonumber(args[3]) or 0) > 0)
      in_part = in_part or large[way] and ask('oBJECT', 'ENCODING', name) == large[way]
      if in_part and way == 'x' and not counted[name] then in_part, counted[name] = keep_counters(name), true end
      if in_part and not kept[name] then
        kept[name] = 'part'
        local expires = ask('pEXPIRETIME', name)
        if expires > 0 then step('pEXPIREAT', name, expires) else step('pERSIST', name) end
      end
      if not in_part then
        keep(name, way == 'g')
      elseif way == 'l' then
        keep_list(name, command, args)
      elseif way == 'x' then
        n, done = keep_stream(name, args, n)
      elseif way == 'p' then
        local last = math.max(tonumber(args[3]) or 1, 1) - 1
        keep_scores(name, command == 'zpopmin' and ask('zRANGE', name, 0, last, 'WITHSCORES') or ask('zRANGE', name, -last - 1, -1, 'WITHSCORES'))
      elseif way == 'r' then
        keep_scores(name, ask(command == 'zremrangebyrank' and 'zRANGE' or 'zRANGEBYSCORE', name, args[3], args[4], 'WITHSCORES'))
      elseif way ~= 't' then
        local from = tonumber(first) or 3
        if command == 'zadd' then
          while from < n and find(' nx xx gt lt ch incr ', ' ' .. lower(args[from]) .. ' ', 1, true) do from = from + 1 end
          from, every = from + 1, 2
        end
        keep_elements(name, way, args, from, n, tonumber(every))
      end
    end
  end
  if resp == 3 then real.setresp(3) end
  return n, done
end

local function take_back()
  if #steps == 0 then return end
  real.setresp(2)
  for index = #steps, 1, -1 do
    if type(steps[index]) == 'table' then ask(unpack(steps[index])) else steps[index]() end
  end
end

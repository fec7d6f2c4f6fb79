-- Notes how to undo the script's writes, in case weft refuses one of its commands: then nothing of the script may stay. Before the first
-- write to a small value it notes the whole value, as DUMP returns it. Of a large value it notes the part that `command/touch.rs` names.
-- The undo steps run from the last to the first. They leave a key alone that is as it was, so that its watches hold. Command names have
-- unusual capitals, by which weft recognizes them in the output of MONITOR.
-- luacheck: read globals real rights notes base token resp handler word option find match sub format byte
local touches, steps, kept, counted, taken, redelivered, must_leave = '@touches@', {}, {}, {}, {}, {}, false
-- A way notes one part of the key `name`. It returns true, or a function that needs the reply if the command succeeds. Otherwise only the
-- whole value serves, as it does for an unknown option.
local ways, large = {}, { Hash = 'hashtable', Set = 'hashtable', SortedSet = 'skiplist', List = 'quicklist', Stream = 'stream' }
-- A server makes each function anew at each call, so the ways for streams are made on demand.
local stream_ways
-- The present command, its `n` words, and the type that it works on.
local command, args, n, kind
local expiring_fields = (real.REDIS_VERSION_NUM or 0) >= 0x070400 or (real.VALKEY_VERSION_NUM or 0) >= 0x090000
local function ask(...)
  local reply = real.pcall(...)
  if type(reply) ~= 'table' or not reply.err then return reply end
end

-- Adds a step: a function, or the words of a command.
local function step(first, ...)
  steps[#steps + 1] = ... and { first, ... } or first
  return true
end

-- Whether the server has and allows a command. Without its commands, a way gives place to the whole value.
local function may(...)
  local is_known, is_allowed = pcall(real.acl_check_cmd, ...)
  return is_known and is_allowed
end

-- The argument at `index` as an integer, or `default`. A greater count would not come back from Lua in digits, and no value is that long.
local function integer(index, default)
  local number = tonumber(args[index])
  return number and number == number and math.floor(math.max(math.min(number, 2 ^ 48), -2 ^ 48)) or default
end

-- The position of the first word from `index` on that is not among `options`.
local function behind(options, index)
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

-- The step that gives `name` its present time to live again.
local function expiry_of(name)
  local expires = ask('pEXPIRETIME', name)
  return function()
    if ask('pEXPIRETIME', name) == expires then return end
    if expires > 0 then ask('pEXPIREAT', name, moment(expires)) else ask('pERSIST', name) end
  end
end

-- An earlier time deletes the key.
function ways.Expiry()
  local earliest = find(command, 'at$') and ((ask('tIME') or { math.huge })[1] + 2) * (command == 'expireat' and 1 or 1000) or 0
  return command == 'persist' or integer(3, 0) > earliest and behind(' nx xx gt lt ', 4) > n
end

-- Only the module itself can take a sample out of the buckets of its rules.
function ways.Sample(name)
  local facts = facts_of('tS.INFO', name)
  local old = command == 'ts.add' and (ask('tS.RANGE', name, args[3], args[3]) or {})[1] or ask('tS.GET', name) or {}
  return (facts.sourceKey or facts.rules and facts.rules[1]) and function(time)
    if time ~= old[1] then return step('tS.DEL', name, time, time) end
    step('tS.ADD', name, time, old[2].ok or old[2], 'ON_DUPLICATE', 'LAST')
  end
end

function ways.Bytes(name)
  local length = may('sTRLEN', name) and ask('sTRLEN', name) or 0
  if length <= 1024 or not may('sETRANGE', name, 0, '') then return false end
  local function keep_bytes(from, count)
    from = math.floor(math.max(from, 0))
    local bytes = ask('gETRANGE', name, from, from + count)
    step(function() return ask('gETRANGE', name, from, from + count) == bytes or ask('sETRANGE', name, from, bytes) end)
  end
  for at = 3, command == 'bitfield' and n or 0 do
    local width, index = match(option(args, at), '^[iu](%d+)$'), match(option(args, at + 1), '^#(%d+)$')
    if width then keep_bytes(math.min(index and index * width or integer(at + 1, 0), 2 ^ 48) / 8, 8) end
  end
  if command == 'setbit' then keep_bytes(integer(3, 0) / 8, 0) end
  if command == 'setrange' then keep_bytes(integer(3, 0), #tostring(word(args, 4))) end
  -- No command shortens a string in place.
  return step(function() return ask('sTRLEN', name) == length or ask('sET', name, ask('gETRANGE', name, 0, length - 1), 'KEEPTTL') end)
end

-- The value of a field of a hash, and when it expires.
local function field_of(name, field)
  local value = ask('hGET', name, field)
  local expires = value and expiring_fields and ask('hPEXPIRETIME', name, 'FIELDS', 1, field)
  return value, expires and expires[1] or -1
end

local function keep_element(name, element)
  if kind == 'Set' then return step(ask('sISMEMBER', name, element) == 1 and 'sADD' or 'sREM', name, element) end
  if kind == 'SortedSet' then
    local score = ask('zSCORE', name, element)
    return score and step('zADD', name, score, element) or step('zREM', name, element)
  end
  local value, expires = field_of(name, element)
  step(function()
    local value_now, expires_now = field_of(name, element)
    if value_now == value and expires_now == expires then return end
    if value then ask('hSET', name, element, value) else ask('hDEL', name, element) end
    if expires > 0 then ask('hPEXPIREAT', name, moment(expires), 'FIELDS', 1, element) end
  end)
end

function ways.Named(name, first, every)
  for index = first + 1, n, every do keep_element(name, args[index]) end
  return true
end

function ways.Scored(name, width)
  local first = behind(' nx xx gt lt ch incr ', 3)
  return tonumber(args[first]) and ways.Named(name, first + width - 2, width)
end

function ways.Fields(name) return ways.Named(name, 2, 1) end

-- Notes the `elements` from `first` on, which were removed in this order, from a list at `side`. A score follows its member.
local function keep_taken(name, elements, first, side)
  for at = first, #elements, kind == 'SortedSet' and 2 or 1 do
    if kind == 'SortedSet' then step('zADD', name, elements[at + 1], elements[at]) end
    if kind ~= 'SortedSet' then step(kind == 'Set' and 'sADD' or side .. 'PUSH', name, elements[at]) end
  end
  return true
end

-- Appends the strings and scores in `reply`, of either protocol, to `list`.
local function flatten(reply, list)
  if type(reply) ~= 'table' or reply.double then
    list[#list + 1] = reply and (reply.double and format('%.17g', reply.double) or reply) or nil
  else
    for member, item in (reply.set and pairs or ipairs)(reply.set or reply) do flatten(reply.set and member or item, list) end
  end
  return list
end

function ways.Pop(name)
  local waits, side, is_multi = match(command, '^(b?)(.)(m?)')
  if is_multi == 'm' then side = sub(option(args, #waits + 3 + integer(#waits + 2, 0)), 1, 1) end
  return function(reply)
    local elements, names_key = flatten(reply, {}), waits .. is_multi ~= ''
    if not names_key or elements[1] == name then keep_taken(name, elements, names_key and 2 or 1, side) end
  end
end
ways.Draw = ways.Pop

function ways.Push(name)
  if kind == 'String' then return ways.Bytes(name) end
  return function() step(sub(command, 1, 1) .. 'POP', name, n - 2) end
end

function ways.Move(name)
  if kind == 'Set' then return keep_element(name, args[4]) end
  local from, to = 'r', 'l'
  if find(command, 'lmove') then from, to = sub(option(args, 4), 1, 1), sub(option(args, 5), 1, 1) end
  return function(element)
    if element and name == args[2] then step(from .. 'PUSH', name, element) end
    if element and name == args[3] then step(to .. 'POP', name) end
  end
end

-- Some servers cut a huge index to 32 bits for LSET, and not for LINDEX.
function ways.Index(name)
  local value = ask('lINDEX', name, args[3])
  return value and function() step('lSET', name, args[3], value) end
end

function ways.Range(name)
  if command == 'zremrangebylex' then
    -- Among members of different scores, ZRANGE may find others than the command removes.
    local low, high = ask('zRANGE', name, 0, 0, 'WITHSCORES'), ask('zRANGE', name, -1, -1, 'WITHSCORES')
    local members = low[2] == high[2] and ask('zRANGE', name, args[3], args[4], 'BYLEX')
    for _, member in ipairs(members or {}) do keep_element(name, member) end
    return members and true
  elseif kind == 'SortedSet' then
    return keep_taken(name, ask(command == 'zremrangebyrank' and 'zRANGE' or 'zRANGEBYSCORE', name, args[3], args[4], 'WITHSCORES') or {}, 1)
  end
  local length, from, to = ask('lLEN', name), integer(3, 0), integer(4, -1)
  from, to = from < 0 and math.max(length + from, 0) or from, to < 0 and length + to or to
  if from > to or from >= length then return false end
  local head, rest = from > 0 and ask('lRANGE', name, 0, from - 1) or {}, ask('lRANGE', name, to + 1, -1)
  return function()
    keep_taken(name, head, 1, 'l')
    for at = #rest, 1, -1 do step('rPUSH', name, rest[at]) end
  end
end

-- LREM and LINSERT find an element by its value. So in the undo of either, an element gets a unique value for a moment.
function ways.Insert(name)
  local place = may('lREM', name, 1, '') and (ask('lPOS', name, args[4]) or 0) + (option(args, 3) == 'after' and 1 or 0)
  return place and function(length) return length > 0 and step('lREM', name, 1, token) and step('lSET', name, place, token) end
end

function ways.Equal(name)
  local times, value = integer(3, 0), args[4]
  local places = ask('lPOS', name, value, 'RANK', times < 0 and -1 or 1, 'COUNT', math.abs(times)) or {}
  table.sort(places)
  local function undo()
    for _, place in ipairs(places) do
      local there = ask('lINDEX', name, place)
      if not there then ask('rPUSH', name, value) end
      if there and ask('lSET', name, place, token) and ask('lINSERT', name, 'BEFORE', token, value) then ask('lSET', name, place + 1, there) end
    end
  end
  return function() step(undo) end
end

local function is_large(name) return (ask('mEMORY', 'USAGE', name) or 0) > 16384 end

-- Keeps a large value under an internal name until the script ends, and leaves an empty string for the command to delete. So the command
-- must not fail, and no client may hear the key events of that.
local spares = {}
function ways.Delete(name)
  local spare = handler and is_large(name) and base .. 'c:' .. token .. ':' .. #spares
  local is_unheard = spare and ask('pUBSUB', 'NUMPAT') == 0 and not (ask('pUBSUB', 'CHANNELS', '__key*') or { true })[1]
  if is_unheard and may(unpack(args, 1, n)) and may('sET', name, '') and may('rENAME', name, spare) and ask('rENAME', name, spare) then
    ask('sET', name, '')
    spares[#spares + 1], kept[name] = spare, 'all'
    return step('rENAME', spare, name)
  end
end

function ways.Rename(name)
  local from, to = args[2], args[3]
  if not (is_large(name) and from ~= to and may('rENAME', from, to) and ask('eXISTS', from) == 1) then return false end
  if name == to then return command == 'renamenx' or ways.Delete(name) end
  -- The value goes back the same way, so all later writes to both names are noted anew.
  return function(reply)
    if reply == 0 then return end
    step('rENAME', to, from)
    for _, facts in ipairs({ kept, counted, taken, redelivered }) do facts[from], facts[to] = nil, nil end
  end
end

-- Called before a command writes the keys `names`. Returns the number of its words, or false if the script is to run on copies instead.
-- Then it returns a function that needs the reply if the command succeeds.
local function note(called, words, count, names)
  local _, at = find(touches, ' ' .. called .. '=', 1, true)
  local of, part, first, every, most = match(touches, '^(%a+),(%a+)%(?(%d*),?(%d*)%)?/(%d*)', (at or #touches) + 1)
  stream_ways = stream_ways or of == 'Stream' and (function()
    -- @streams@
  end)()
  local way, later = count <= (tonumber(most) or count) and (of == 'Stream' and stream_ways or ways)[part], {}
  command, args, n, kind = called, words, count, of
  if resp == 3 then real.setresp(2) end
  for _, name in ipairs(names) do
    if kept[name] ~= 'all' and not later[name] then
      local position, fits = #steps + 1, way and (not large[kind] or ask('oBJECT', 'ENCODING', name) == large[kind])
      local noted = fits and way(name, tonumber(first), tonumber(every))
      -- SETBIT and BITFIELD may change nothing but the encoding, which GET does not show.
      if not noted then keep(name, kind == 'String' and not find(command, 'bit', 1, true)) end
      if not kept[name] then table.insert(steps, position, expiry_of(name)) end
      kept[name], later[name] = kept[name] or 'part', noted ~= true and noted or nil
    end
  end
  if resp == 3 then real.setresp(3) end
  return not must_leave and n, next(later) and function(reply)
    for _, finish in pairs(later) do finish(reply) end
  end
end

local function take_back()
  if #steps == 0 then return end
  real.setresp(2)
  for index = #steps, 1, -1 do
    if type(steps[index]) == 'table' then ask(unpack(steps[index])) else steps[index]() end
  end
end

-- Called when the script has ended.
local function drop()
  for _, spare in ipairs(spares) do ask('uNLINK', spare) end
end

return { note = note, take_back = take_back, drop = drop }

-- Checks and carries out any command, by the rules of all commands. The shim makes these functions when a call first needs them.
-- It has its own names for Lua's functions, because each variable that it shares with the shim costs every call an allocation.
local find, match, gsub, lower, upper = string.find, string.match, string.gsub, string.lower, string.upper
local format, byte = string.format, string.byte
-- ` Command=rule ` for every command; `command::lua` defines the rules. Searching for a capital letter is faster than searching for the
-- space.
local rules = '@rules@'
@rare@

local function with_chance()
  chance = chance or (function()
    @chance@
  end)()
  return chance
end

@learn@
local found = {}
local function rule_of(name)
  if found[name] then return found[name] end
  local _, at = find(rules, upper(sub(name, 1, 1)) .. sub(name, 2) .. '=', 1, true)
  found[name] = at and match(rules, '^%S+', at + 1) or learnt_rule(name)
  return found[name]
end

-- Calls `key` with the position of each key that `rule` finds, whether the command only reads it, and the letter of the right that it
-- needs. `look` is for `options.lua`. Returns true if the command has further keys.
local function each_key(rule, args, n, key, look)
  for right, kind, first, last, step in string.gmatch(rule, '(%l?)(%l)(%d+),(%-?%d+),(%d+)') do
    local from, to = first + 1, last + 1
    if kind == 'n' or kind == 'm' then
      -- A node reads the count by atoi for its check of slots, before the command refuses `2.0`. Once Valkey 9.1 has found two slots
      -- there, it fails the scripts of all connections.
      local number = tonumber(match(tostring(word(args, from)), '^%s*([-+]?%d+)'))
      from, to = to, number and to + (number % 2 ^ 32 - 1) * step or 0
    elseif tonumber(last) < 0 then
      to = n + to
    else
      to = from + last
    end
    if to <= n then
      for index = from, to, step do key(index, kind == 's' or kind == 'm', right) end
    end
  end
  local kind = match(rule, '%u')
  return kind and (function()
    @options@
  end)()[kind]()
end

local permits
@permits@

-- Finds by `rule` the keys among the `n` words of `args`, and replaces them by the names that the server knows. If words are missing or
-- wrong it may find none; the server refuses such a command. Returns a key that the script may not use, or true if the command must not
-- be called at all; then the keys that the command may write.
local function place(rule, args, n)
  -- Most commands have one key, their first argument.
  if rule == 'r1,0,1' or rule == '~r1,0,1' then
    local name = word(args, 2)
    if type(name) ~= 'string' then return nil, {} end
    args[2] = known_as(name)
    return not args[2] and name, { name }
  end
  local foreign, written = nil, {}
  local function key(index, only_read)
    local name = word(args, index)
    if type(name) ~= 'string' then return end
    local known = known_as(name)
    if known then args[index] = known else foreign = foreign or name end
    if not only_read then written[#written + 1] = name end
  end
  return each_key(rule, args, n, key) or foreign, written
end

-- Ends the script with an error that the script cannot catch. If it continued, its answer would pretend that the refused command had run.
-- From then on nothing is carried out, and the script's writes are undone. Before the error's text stands `key`, if the script may run
-- again with that key, or an asterisk, if it may run again on copies. The call's draws follow a semicolon.
local function refuse(text, key, on_copies)
  if refused then return { err = refused } end
  take_back()
  local digits = (on_copies or key and #key > @longest@) and '*' or key and gsub(key, '.', function(c) return format('%02x', byte(c)) end) or '-'
  refused = '@mark@' .. token .. ' ' .. digits .. ';' .. (stays and draws .. (chance and chance.take() or '') or '') .. ' ' .. text
  return { err = refused }
end

-- weft publishes the noted messages where all subscribers are. The total number of receivers is not known yet.
local function publish(name, args)
  local channel, text = word(args, 2), word(args, 3)
  if stays then note(name, args, 3, { notes }) end
  tell(name, channel, text)
  return math.max(real.call('pUBSUB', name == 'publish' and 'NUMSUB' or 'SHARDNUMSUB', channel)[2], 1)
end

-- Notes a call for clients that monitor, as the script makes it.
local function show(args, n)
  local words = {}
  for index = 1, n do
    local value = tostring(word(args, index))
    words[index] = '$' .. #value .. '\r\n' .. value .. '\r\n'
  end
  tell('call', db, '*' .. n .. '\r\n' .. table.concat(words))
end

local may_write, is_monitored = find(rights, 'w', 1, true), find(rights, 'm', 1, true)

-- Returns an answer if the command in `args` must not go to the server. Otherwise it returns the number of words now, whether the reply
-- may name keys, a function that needs the reply, and whether the command writes.
local function prepare(name, args, n)
  local rule = rule_of(name)
  if rule == '>' and type(args[2]) == 'string' then
    name = name .. '|' .. lower(args[2])
    rule = rule_of(name)
  end
  if not rule then
    -- A command without a rule must not run. It gets a name that no server knows, so the server returns its usual error. The
    -- name is composed here: weft takes a script call that contains it in one piece for its own, and hides it from MONITOR.
    args[1] = '_' .. '_weft:'
    return nil, n
  end
  @denies@
  if free and find(rule, '^[!?DM]') then return nil, n end
  local writes = find(rule, '^[%*rnsmMX]')
  if writes and not may_write then return { err = '@read_only@' } end
  if is_monitored then show(args, n) end
  if rule == 'M' then
    -- The server refuses any other number of words.
    if n ~= 3 then return nil, n end
    if not find(rights, 'p', 1, true) then return refuse(format([[@command@]], name), nil, true) end
    return publish(name, args)
  end
  if rule == 'V' then
    local answer, elsewhere = survey(name, args, n)
    if elsewhere then return refuse(format([[@command@]], name), nil, true) end
    return answer, n
  end
  local foreign, written = rule == '!', nil
  if not foreign then foreign, written = place(rule, args, n) end
  if foreign == true then return refuse(format([[@command@]], name), nil, find(rule, 'S', 1, true)) end
  if foreign then return refuse(refusal(sub(foreign, 1, 128)), foreign) end
  local done
  if writes then n, done = note(name, args, n, written) end
  if not n then return refuse(format([[@command@]], name), nil, true) end
  return nil, n, not stays and find(rule, '*', 1, true), done, writes
end

local function named(value)
  if type(value) ~= 'table' then return clients[value] or value end
  local copy = {}
  for key, item in pairs(value) do copy[named(key)] = named(item) end
  return copy
end

local function attempt(...)
  if refused then return { err = refused } end
  local args, n = { ... }, select('#', ...)
  if type(args[1]) ~= 'string' then return real.pcall(...) end
  local name, key, answer, names, done, writes, reply = lower(args[1]), args[2], admit and admit(args, n), nil, nil, nil, nil
  if answer then return answer end
  answer, n, names, done, writes = prepare(name, args, n)
  if answer ~= nil then return answer end
  if not free and (@drawing@) then
    reply = with_chance().perform(name, args, n, writes, key)
  else
    reply = perform(name, args, n, writes)
  end
  if refused then return { err = refused } end
  if type(reply) == 'table' and reply.err then
    local at, to = find(reply.err, prefix, 1, true)
    if at then reply.err = sub(reply.err, 1, at - 1) .. sub(reply.err, to + 1) end
    return reply
  end
  if done then done(reply) end
  return names and named(reply) or reply
end

return { attempt = attempt, refuse = refuse, rule_of = rule_of, permits = permits, with_chance = with_chance }

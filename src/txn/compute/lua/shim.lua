-- Goes before a user's script. It replaces `redis` by a table that finds the keys in each command, and refuses keys that the script may not
-- use. The part that replaces the first mark defines which keys those are: `copies.lua`, `declared.lua` or `alone.lua`. All of it ends up
-- on one line, so that the script's lines keep their numbers. So every comment has a line of its own. The last `hidden` of KEYS are keys
-- that the client has not declared; the script does not see them there. The first of ARGV is weft's, and the script does not see it either.
-- It holds, in this order: the number of hidden keys; the token that tells weft's own errors from errors that the script makes up; the
-- database; whether the script may write (`w`) and publish (`p`), whether a client monitors it (`m`), and whether weft reads what it was
-- denied (`l`), or expects it to need copies (`r`);
-- how many undeclared keys it may find; and the prefix of weft's internal keys here, without the part that all of them share.
-- `notes` is a list that weft reads after the script has run. If the caller may not do everything, its rights come before that argument,
-- and `rights.lua` checks each call.
local redis, server, _G, loadstring, load, pcall, xpcall, coroutine, setmetatable = (function()
  local real, globals, compile = redis, _G, loadstring
  local find, sub, match, gsub, lower, upper = string.find, string.sub, string.match, string.gsub, string.lower, string.upper
  local format, byte = string.format, string.byte
  -- ` Command=rule ` for every command; `command::lua` defines the rules. Searching for a capital letter is faster than searching for the
  -- space.
  local rules = '@rules@'
  @granted@
  local count, hidden, token, db, rights, limit, base = #KEYS, match(ARGV[1], '^(%d+) (%x+) (%d+) (%a*) (%d+) (.*)$')
  hidden, db, limit = tonumber(hidden), tonumber(db), tonumber(limit)
  base = '_' .. '_weft:' .. base
  local notes, resp = base .. 'n:' .. token, 2
  -- `free`: whether the script may use other databases, and change all of them. `refused`: the text of the first refusal.
  local free = false
  local refused = nil
  local function is_internal(name) return sub(name, 1, 7) == '_' .. '_weft:' end

  -- The word at `index` of `args`, as the server reads it.
  local function word(args, index)
    local value = args[index]
    if type(value) == 'number' then return format('%.17g', value) end
    return value
  end

  local function option(args, index)
    return lower(tostring(word(args, index)))
  end

  -- Adds a note of three words. A server whose memory is full refuses that only before a script's first write, so a DEL comes first.
  -- From then on the server lets the script write too, and weft must know that.
  local function tell(...)
    if type(real.pcall('rPUSH', notes, ...)) == 'number' then return end
    real.call('dEL', notes .. '-')
    real.call('rPUSH', notes, 'full', '', '', ...)
  end
  @head@

  for index = 1, #ARGV do ARGV[index] = ARGV[index + shift] end
  for index = count, count - hidden + 1, -1 do KEYS[index] = nil end

  @learn@
  local found = {}
  local function rule_of(name)
    if found[name] then return found[name] end
    local _, at = find(rules, upper(sub(name, 1, 1)) .. sub(name, 2) .. '=', 1, true)
    found[name] = at and match(rules, '^%S+', at + 1) or learnt_rule(name)
    return found[name]
  end

  -- Finds the keys that only the options tell, from argument `start` on. Returns true if some cannot be told, or are in another database.
  local by_options = {
    S = function(args, n, key)
      local index, destination = 3, nil
      while index <= n do
        local name, has_value = option(args, index), index < n
        if name == 'limit' then
          index = index + 2
        elseif has_value and (name == 'by' or name == 'get') then
          index = index + 1
          args[index] = tostring(word(args, index))
          if find(args[index], '*', 1, true) and not may_look_by(args, index) then return true end
        elseif has_value and name == 'store' then
          index = index + 1
          destination = index
        end
        index = index + 1
      end
      if destination then key(destination) end
    end,
    G = function(args, n, key, start)
      local index = start + 1
      while index < n do
        local name = option(args, index)
        if name == 'store' or name == 'storedist' then
          index = index + 1
          key(index)
        elseif name == 'count' then
          index = index + 1
        end
        index = index + 1
      end
    end,
    X = function(args, n, key)
      local index, values = 2, { count = 1, block = 1, group = 2 }
      while index <= n do
        local name = option(args, index)
        if name == 'streams' then
          for at = index + 1, index + (n - index) / 2 do key(at) end
          return
        end
        index = index + 1 + (values[name] or 0)
      end
    end,
    C = function(args, n)
      for index = 4, n do
        if not free and option(args, index) == 'db' then return true end
      end
    end,
    D = function(args, n)
      local other = n > 1 and tonumber(word(args, 2))
      return other and other ~= db
    end,
  }

  @permits@

  -- Finds by `rule` the keys among the `n` words of `args`, and replaces them by the names that the server knows. If words are missing or
  -- wrong it may find none; the server refuses such a command. Returns a key that the script may not use, or true if the command must not
  -- be called at all; then the keys that the command may write.
  local function place(rule, args, n)
    local foreign, written = nil, {}
    local function key(index, only_read)
      local name = word(args, index)
      if type(name) ~= 'string' then return end
      local known = known_as(name)
      if known then args[index] = known else foreign = foreign or name end
      if not only_read then written[#written + 1] = name end
    end
    -- Fast path: most commands have one key, their first argument.
    if rule == 'r1,0,1' or rule == '~r1,0,1' then
      if n > 1 then key(2) end
      return foreign, written
    end
    for kind, first, last, step in string.gmatch(rule, '(%l)(%d+),(%-?%d+),(%d+)') do
      local from, to = first + 1, last + 1
      if kind == 'n' or kind == 'm' then
        local number = tonumber(match(tostring(word(args, from)), '^%d+$'))
        from, to = to, number and to + (number - 1) * step or 0
      elseif tonumber(last) < 0 then
        to = n + to
      else
        to = from + last
      end
      if to <= n then
        for index = from, to, step do key(index, kind == 's' or kind == 'm') end
      end
    end
    local kind, start = match(rule, '(%u)(%d*)')
    return kind and by_options[kind](args, n, key, start) or foreign, written
  end

  -- Ends the script with an error that the script cannot catch. If it continued, its answer would pretend that the refused command had run.
  -- From then on nothing is carried out, and the script's writes are undone. Before the error's text stands `key`, if the script may run
  -- again with that key, or an asterisk, if it may run again on copies.
  local function refuse(text, key, on_copies)
    take_back()
    local digits = (on_copies or key and #key > @longest@) and '*' or key and gsub(key, '.', function(c) return format('%02x', byte(c)) end) or '-'
    refused = '@mark@' .. token .. ' ' .. digits .. ' ' .. text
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

  -- Returns an answer if the command in `args` must not go to the server. Otherwise it returns the number of words now, whether the reply
  -- may name keys, a function that needs the reply, and whether the command writes.
  local function prepare(args, n)
    if type(args[1]) ~= 'string' then return nil, n end
    local name = lower(args[1])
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
    if writes and not find(rights, 'w', 1, true) then return { err = '@read_only@' } end
    if find(rights, 'm', 1, true) then show(args, n) end
    if rule == 'M' and n == 3 then
      if not find(rights, 'p', 1, true) then return refuse(format([[@command@]], name), nil, true) end
      return publish(name, args)
    end
    if rule == 'V' then
      local answer, elsewhere = survey(name, args, n)
      if elsewhere then return refuse(format([[@command@]], name), nil, true) end
      return answer, n
    end
    local foreign, written = rule == '!' or (rule == '?' and not stays), nil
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
    local answer, names, done, writes
    answer, n, names, done, writes = prepare(args, n)
    if answer ~= nil then return answer end
    local reply = perform(args, n, writes)
    if type(reply) == 'table' and reply.err then
      local at, to = find(reply.err, prefix, 1, true)
      if at then reply.err = sub(reply.err, 1, at - 1) .. sub(reply.err, to + 1) end
      return reply
    end
    if done then done(reply) end
    return names and named(reply) or reply
  end

  -- The server names the script's line in an error only if the error leaves a function that is not written in Lua. The function of
  -- coroutine.wrap is one. The error ends the coroutine, so `call` is a table that a new coroutine makes callable again.
  local call, calling, loop = {}, { __metatable = false }, nil
  local function arm()
    calling.__call = coroutine.wrap(function(...) return loop(...) end)
  end
  loop = function(_, ...)
    local reply = attempt(...)
    if type(reply) == 'table' and reply.err then
      arm()
      error(reply)
    end
    return loop(coroutine.yield(reply))
  end
  arm()

  -- redis.pcall and Lua's own functions that catch errors let a refusal through. The server then names the first line.
  local function through(...)
    if refused then return call() end
    return ...
  end
  local function catching(catch)
    return function(...) return through(catch(...)) end
  end
  local pcall, xpcall, coroutines = catching(pcall), catching(xpcall), {}
  for name, item in pairs(coroutine) do coroutines[name] = item end
  coroutines.resume = catching(coroutine.resume)
  setmetatable(coroutines, { __newindex = coroutine, __metatable = false })

  local shown, seen = {}, {}
  for name, item in pairs(real) do shown[name] = item end
  -- An assignment to these names must reach the real table, which refuses it. So they must not exist here.
  shown.call, shown.pcall = nil, nil
  shown.setresp = function(...)
    resp = ...
    return real.setresp(...)
  end
  @answers@
  local calls = { call = setmetatable(call, calling), pcall = catching(attempt) }
  setmetatable(shown, { __index = calls, __newindex = real, __metatable = false })
  local other = rawget(globals, 'server') and shown

  -- Code that is compiled later must not find the real functions either.
  local function compile_text(text, name)
    if type(text) ~= 'string' then return compile(text, name) end
    local head = 'local redis, server, _G, loadstring, load, pcall, xpcall, coroutine, setmetatable = ... return function(...) '
    local chunk, problem = compile(head .. text .. '\nend', name or text)
    if not chunk then return nil, problem end
    return chunk(shown, other, seen, seen.loadstring, seen.load, pcall, xpcall, coroutines, seen.setmetatable)
  end
  local function compile_pieces(piece, name)
    local pieces = {}
    repeat
      local text = piece()
      pieces[#pieces + 1] = text
    until not text or text == ''
    return compile_text(table.concat(pieces), name or '=(load)')
  end
  for name, item in pairs(globals) do seen[name] = item end
  seen.redis, seen.server, seen._G, seen.loadstring, seen.load = shown, other, seen, compile_text, compile_pieces
  seen.pcall, seen.xpcall, seen.coroutine = pcall, xpcall, coroutines
  -- The server refuses to give its own tables another metatable. A script gets that error for the tables that replace them.
  local hidden_by = { [shown] = real, [seen] = globals }
  seen.setmetatable = function(target, ...) return setmetatable(hidden_by[target] or target, ...) end
  setmetatable(seen, { __index = globals, __newindex = globals, __metatable = getmetatable(globals) or false })

  return shown, other, seen, compile_text, compile_pieces, pcall, xpcall, coroutines, seen.setmetatable
end)()

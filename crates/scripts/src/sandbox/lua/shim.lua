-- Goes before a user's script. It replaces `redis` by a table that finds the keys in each command, and refuses keys that the script may not
-- use. The part that replaces the first mark defines which keys those are: `copies.lua`, `declared.lua` or `alone.lua`. All of it ends up
-- on one line, so that the script's lines keep their numbers. So every comment has a line of its own. The last `hidden` of KEYS are keys
-- that the client has not declared; the script does not see them there. The first of ARGV is weft's, and the script does not see it either.
-- It holds, in this order: the number of hidden keys; the token that tells weft's own errors from errors that the script makes up; the
-- database; whether the script may write (`w`) and publish (`p`), whether a client monitors it (`m`), whether weft reads what it was
-- denied (`l`), can run it again (`a`), expects to (`r`), or has proven that it keeps to its keys (`k`); a `limit` on undeclared keys,
-- which the head defines; the draws of earlier runs; and the prefix of weft's internal keys here, without the part that all of them share.
-- `notes` is a list that weft reads after the script has run. If the caller may not do everything, its rights come before that argument,
-- and `rights.lua` checks each call.
-- A server runs this text at each call, and makes each function anew that it passes. So rare parts stand in functions that make them on
-- demand, and `txn/compute/sandbox/text.rs` tells by the arguments what the script's text names.
local redis, server, _G, loadstring, load, pcall, xpcall, coroutine, setmetatable, math, _weft_step, _weft_rep, _weft_end =
(function(names_globals, passes_redis, names_random, described)
  local real, try, globals, type = redis, redis.pcall, _G, type
  local find, sub, match, gsub, lower = string.find, string.sub, string.match, string.gsub, string.lower
  local format, byte = string.format, string.byte
  @granted@
  local count, hidden, token, db, rights, limit, draws, base = #KEYS, match(ARGV[1], '^(%d+) (%x+) (%d+) (%a*) (%d+) (%S*) (.*)$')
  hidden, db, limit = tonumber(hidden), tonumber(db), tonumber(limit)
  base = '_' .. '_weft:' .. base
  local notes, resp = base .. 'n:' .. token, 2
  -- `free`: whether the script may use other databases, and change all of them. `refused`: the text of the first refusal.
  local free = false
  local refused = nil
  -- `chance` is made at the first draw. The others are set by the parts that need them.
  local chance, drew, touched, admit, step, repeated, finish
  local function is_internal(name) return sub(name, 1, 7) == '_' .. '_weft:' end

  -- The word at `index` of `args`, as the server reads it.
  local function word(args, index)
    local value = args[index]
    if type(value) ~= 'number' then return value end
    if value % 1 == 0 and value < 1e15 and value > -1e15 and 1 / value ~= -math.huge then return format('%d', value) end
    -- Servers differ in how they spell other numbers, and -0.
    local text = real.pcall('pING', value)
    return type(text) == 'string' and text or format('%.17g', value)
  end

  local function option(args, index)
    local value = args[index]
    return lower(type(value) == 'string' and value or tostring(word(args, index)))
  end

  -- Adds a note of three words. A server whose memory is full refuses that only before a script's first write, so a DEL comes first.
  -- From then on the server lets the script write too, and weft must know that.
  local function tell(...)
    if type(real.pcall('rPUSH', notes, ...)) == 'number' then return end
    real.call('dEL', notes .. '-')
    real.call('rPUSH', notes, 'full', '', '', ...)
  end
  @head@

  local arguments = ARGV
  for index = 1, #arguments do arguments[index] = arguments[index + shift] end
  for index = count, count - hidden + 1, -1 do KEYS[index] = nil end

  local checks
  local function general()
    checks = checks or (function()
      @general@
    end)()
    return checks
  end

  -- Returns the reply to a command. Before the command stands the table that the script has called.
  local function attempt(_, ...)
    @direct@
    return general().attempt(...)
  end

  -- The server names the script's line in an error only if the error leaves a function that is not written in Lua. The function of
  -- coroutine.wrap is one. The error ends the coroutine, so `call` is a table that a new coroutine makes callable again.
  local call, calling = {}, { __metatable = false, __call = false }
  local function arm()
    calling.__call = coroutine.wrap(function(...)
      local yield, reply = coroutine.yield, attempt(...)
      while type(reply) ~= 'table' or not reply.err do reply = attempt(yield(reply)) end
      arm()
      error(reply)
    end)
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
  local own_pcall = catching(pcall)
  -- If the handler of xpcall raises an error, Lua calls it again until the C stack overflows. So the handler does not get a refusal, which
  -- each of its commands would raise again. An overflow from another error may kill the coroutine of `call`, which is then replaced.
  local function own_xpcall(...)
    local body, on_error = ...
    if type(on_error) ~= 'function' then return through(xpcall(...)) end
    local function ended(has_returned, ...)
      if not has_returned then arm() end
      return through(has_returned, ...)
    end
    return ended(xpcall(body, function(problem)
      if refused then return problem end
      return on_error(problem)
    end))
  end

  local function protected_call(...) return through(attempt(nil, ...)) end
  local calls = setmetatable({ call = setmetatable(call, calling), pcall = protected_call, setresp = function(...)
    real.setresp(...)
    resp = tonumber((...))
  end }, { __index = real })
  @answers@
  -- An assignment reaches the real table, which refuses it, only for a name that this one lacks. So it is empty unless the script may list it.
  local shown = {}
  if passes_redis then
    for name in pairs(real) do shown[name] = calls[name] end
  end
  setmetatable(shown, { __index = calls, __newindex = real, __metatable = false })
  local other = rawget(globals, 'server') and shown

  local own_math = math
  if names_random and not free then
    @random@
  end
  finish = finish or function(script) return through(script()) end
  if names_globals then
    @globals@
  end
  return shown, other, nil, nil, nil, own_pcall, own_xpcall, coroutine, setmetatable, own_math, step, repeated, finish
end)

-- Runs before a client's script, and returns what that script gets in place of `redis` and some other globals (`scripts/sandbox/link.rs`).
-- Its `redis` finds the keys in each command, and refuses keys that the script may not use. The linker gets one module of `scope/`, which
-- defines those keys, and one of `acl/`. All of it ends up on one line, so every comment has a line of its own.
--
-- A server runs this text at each call, and makes each function anew that it passes. So the rare modules are opened on demand.
-- The parameters say what the script's text names (`scripts/sandbox/text.rs`). The script does not see weft's words in ARGV.
-- luacheck: globals KEYS ARGV
local acl, constant, globals = require('acl'), require('constant'), require('globals')
local random, replication, scope = require('random'), require('replication'), require('scope')
local names_globals, passes_redis, names_random, described = ...
local type, arguments, count = type, ARGV, #KEYS
local granted = acl.take()
local hidden, token, position, db, options, limit, draws, tag = string.match(arguments[1], '^(%d+) (%x+) (%d+) (%d+) (%a*) (%d+) (%S*) (.*)$')

-- What the modules share during one run of the script.
local run = {
  -- How many of KEYS, the last ones, the client has not declared. The script does not see them.
  hidden = hidden == '0' and 0 or tonumber(hidden),
  -- Tells the sandbox's errors from those that the script makes up.
  token = token,
  -- Tells this call from the others of its group or transaction, which have the same token.
  position = position,
  db = db == '0' and 0 or tonumber(db),
  -- A letter for each option (`scripts/sandbox/options.rs`).
  options = options,
  -- A limit on undeclared keys, which the scope defines.
  limit = limit,
  -- What earlier runs have drawn (`lib/chance.lua`).
  draws = draws,
  -- The prefix of weft's keys at this participant, and the key of the notes. `checker` sets that one, unless the scope has.
  base = constant.internal .. tag,
  notes = false,
  -- The caller's rights, unless it may do everything.
  granted = granted,
  -- The protocol version of the replies that the script gets.
  resp = 2,
  -- `lib/replication.lua` may add `repl` and `send`.
  -- The text of the first refusal.
  refused = false,
}

-- The scope returns:
-- - `shift`, the number of weft's words at the start of ARGV
-- - `checker()`, which returns the result of `general.open`
-- - `attempt(_, ...)`, which returns the reply to a command
-- - `finish(script)`, which runs the script, and the two functions that a metered script calls; these are optional
local shift, checker, attempt, finish, step, repeated = scope.open(run, described)
for index = 1, #arguments do arguments[index] = arguments[index + shift] end
for index = count, count - run.hidden + 1, -1 do KEYS[index] = nil end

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
  if run.refused then return call() end
  return ...
end
local function own_pcall(...) return through(pcall(...)) end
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
    if run.refused then return problem end
    return on_error(problem)
  end))
end

local function protected_call(...) return through(attempt(nil, ...)) end
local function setresp(...)
  redis.setresp(...)
  run.resp = math.floor(...)
end
local function other_field(api, name)
  if name ~= 'set_repl' then return redis[name] end
  return replication.add_setter(run, api)
end
local api = setmetatable({ call = setmetatable(call, calling), pcall = protected_call, setresp = setresp }, { __index = other_field })
if granted then
  api.acl_check_cmd = acl.check_cmd(checker)
end
-- An assignment reaches the real table, which refuses it, only for a name that this one lacks. So it is empty unless the script may list it.
local shown = {}
if passes_redis then
  for name, field in pairs(redis) do shown[name] = field end
  for name, field in pairs(api) do shown[name] = field end
  replication.add_setter(run, shown)
end
setmetatable(shown, { __index = api, __newindex = redis, __metatable = false })
local other = rawget(_G, 'server') and shown

local own_math = math
if names_random and not constant.is_single_server then
  own_math = random.library(checker)
end
finish = finish or function(script) return through(script()) end
if names_globals then
  local own = { redis = shown, server = other, pcall = own_pcall, xpcall = own_xpcall, math = own_math }
  local environment = granted and globals.restrict(own)
  return globals.replace(own, environment, through, step, repeated, finish)
end
return shown, other, nil, nil, nil, own_pcall, own_xpcall, coroutine, setmetatable, own_math, step, repeated, finish

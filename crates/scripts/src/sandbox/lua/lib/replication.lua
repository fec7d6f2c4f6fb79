-- `redis.set_repl` chooses whether writes reach the replicas and the append-only file. At a server that mode lasts until the script ends.
-- Here it lasts only for one of the script's commands at a time, so the sandbox's own commands always replicate.
local shard = require('shard')
local replication = {}

-- Adds the script's `set_repl` to the table `api`, and returns it. From the first mode other than REPL_ALL on, `run.repl` has the script's
-- mode, and `run.send` sends a command in that mode.
function replication.add_setter(run, api)
  local set_repl, ALL = redis.set_repl, redis.REPL_ALL
  local function send(...)
    set_repl(run.repl)
    local reply = redis.pcall(...)
    set_repl(ALL)
    return reply
  end
  local function choose(...)
    -- The server's error for a wrong mode ends this coroutine, so the script must get a new one.
    if not pcall(set_repl, ...) then
      rawset(api, 'set_repl', nil)
      set_repl(...)
    end
    set_repl(ALL)
    local mode = math.floor(math.abs(tonumber((...)) or 0))
    if run.repl or mode ~= ALL then
      run.repl = mode
      run.send = mode ~= ALL and send
    end
  end
  -- An error that leaves a coroutine carries the line of the caller.
  local setter = coroutine.wrap(function(...)
    choose(...)
    while true do choose(coroutine.yield()) end
  end)
  rawset(api, 'set_repl', setter)
  return setter
end

-- Sends the present value of `name` to the replicas. A time series would lose its rules by that.
function replication.resend(name)
  local ask = shard.ask
  local value = ask('dUMP', name)
  -- A server does not replicate a deletion that finds no key.
  if ask('eXISTS', name) == 0 and ask('sET', name, '') then ask('uNLINK', name) end
  if value and (ask('tYPE', name) or {}).ok ~= 'TSDB-TYPE' then
    ask('rESTORE', name, string.format('%.0f', math.max(ask('pEXPIRETIME', name), 0)), value, 'REPLACE', 'ABSTTL')
  end
end

-- Wraps the function `note` of `undo.lua`, so that each of its `steps` will run in the mode of its write. `kept` has the keys of the writes
-- so far. The undo begins in `run.undo_repl`.
--
-- If a key was written in two modes, the steps that restore the primary's value may not fit the replica's. So the undo ends by sending that
-- value whole.
function replication.tracked(run, note, steps, kept)
  local set_repl, ALL = redis.set_repl, redis.REPL_ALL
  -- For each key, all destinations of its writes.
  local modes, is_mixed = {}, {}
  for name in pairs(kept) do modes[name] = ALL end
  run.undo_repl = ALL
  table.insert(steps, 1, function()
    for name in pairs(is_mixed) do
      set_repl(modes[name])
      replication.resend(name)
    end
    set_repl(ALL)
  end)

  return function(args, n, names, from, to, command, kind, part, ...)
    local mode, before = names[from] == run.notes and ALL or run.repl, run.undo_repl
    if mode ~= before then
      steps[#steps + 1] = function() set_repl(before) end
      run.undo_repl = mode
    end
    for index = from, to do
      local name = names[index]
      local earlier = modes[name] or mode
      if earlier ~= mode then is_mixed[name] = true end
      modes[name] = bit.bor(earlier, mode)
    end
    -- `note` may move a large value aside, which is a part of the script's deletion.
    local may_write = mode ~= ALL and (part == 'Delete' or part == 'Rename')
    if may_write then set_repl(mode) end
    local words, done = note(args, n, names, from, to, command, kind, part, ...)
    if may_write then set_repl(ALL) end
    return words, done
  end
end

return replication

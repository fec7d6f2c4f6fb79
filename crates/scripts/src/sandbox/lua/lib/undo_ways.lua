-- Notes the part of a large value that `command/touch.rs` names, where `undo.lua` has no shorter way.
local constant = require('constant')
local shard, undo_consumers, undo_elements = require('shard'), require('undo_consumers'), require('undo_elements')
local undo_keys, undo_lists, undo_restore = require('undo_keys'), require('undo_lists'), require('undo_restore')
local undo_streams = require('undo_streams')
local undo_ways = {}

-- `log` has the tables of `undo.lua`.
function undo_ways.open(run, log)
  local find = string.find
  local ask = shard.ask
  -- `spares` has the internal names of deleted values. `undo_streams.lua` explains the other two.
  log.spares, log.taken, log.redelivered = {}, {}, {}
  function log.step(first, ...)
    log.steps[#log.steps + 1] = ... and { first, ... } or first
    return true
  end
  -- The present command, its `n` words, and the type that it works on.
  local call = { command = false, args = false, n = false, kind = false }

  -- A way notes one part of the key `name`. It returns true, or a function that needs the reply if the command succeeds. Otherwise only the
  -- whole value serves, as it does for an unknown option or a command that the server denies. A family of ways is opened when a write first
  -- needs it.
  local families = {}
  local function open_family(family)
    if family == 'lists' then
      return undo_lists.ways(run, log, call)
    elseif family == 'streams' then
      return undo_streams.ways(run, log, call)
    elseif family == 'elements' then
      return undo_elements.ways(log, call)
    elseif family == 'consumers' then
      return undo_consumers.ways(log, call)
    end
    return undo_keys.ways(run, log, call)
  end
  local function ways_of(family)
    families[family] = families[family] or open_family(family)
    return families[family]
  end

  -- An encoding that is not named here may hold more than its elements show, so it has no family.
  local function family_for(kind, part, encoding)
    if kind == 'Hash' or kind == 'Set' then return encoding == 'hashtable' and 'elements' end
    if kind == 'SortedSet' then return (encoding == 'skiplist' or encoding == 'btree') and 'elements' end
    if kind == 'Stream' then return encoding == 'stream' and ((part == 'Trim' or part == 'Named') and 'streams' or 'consumers') end
    if kind == 'List' then return encoding == 'quicklist' and ((part == 'Pop' or part == 'Range') and 'elements' or 'lists') end
    return (kind ~= 'String' or encoding == 'raw') and 'keys'
  end

  -- Returns what the way for the command in `args` returns.
  local function note(name, encoding, args, n, command, kind, part, first, every)
    call.command, call.args, call.n, call.kind = command, args, n, kind
    local family = family_for(kind, part, encoding)
    local way = family and ways_of(family)[part]
    return way and way(name, first, every)
  end

  -- Deals with what the `dump` of a stream or of a module's value cannot restore. Returns whether it is a time series.
  local function review(name, encoding, dump)
    if encoding == 'stream' and (redis.REDIS_VERSION_NUM or 0) >= 0x080000 and find(run.options, constant.may_start_again, 1, true) then
      -- Redis 8 refuses its own DUMP of some trimmed streams. With an expiry in the past, this trial stores nothing.
      local trial = run.base .. 'n:' .. run.token .. '-'
      run.must_leave = run.must_leave or find(redis.pcall('rESTORE', trial, 1, dump, 'ABSTTL').err or '', 'Bad data', 1, true)
    end
    local is_series = encoding ~= 'stream' and ask('tYPE', name).ok == 'TSDB-TYPE'
    if is_series then ways_of('keys').rules(name) end
    return is_series
  end

  local function take_back()
    if run.undo_repl then redis.set_repl(run.undo_repl) end
    undo_restore.all(log.steps, run.token)
  end

  -- Called when the script has ended.
  local function drop()
    for _, spare in ipairs(log.spares) do ask('uNLINK', spare) end
  end

  return { note = note, review = review, take_back = take_back, drop = drop }
end

return undo_ways

-- The ways of `undo_ways.lua` for streams. For each stream, `taken` has the entries that it may have lost, and `redelivered`
-- the steps that need those entries back.
local constant = require('constant')
local argument, shard = require('argument'), require('shard')
local undo_streams = {}

-- Returns the ways by the part that they note. They add to `log`, for the command that is in `call` at the time.
function undo_streams.ways(run, log, call)
  local find, gsub = string.find, string.gsub
  local option, integer, behind = argument.option, argument.integer, argument.behind
  local ask, may, facts_in, facts_of = shard.ask, shard.may, shard.facts_in, shard.facts_of
  local step, counted, taken, redelivered = log.step, log.counted, log.taken, log.redelivered
  local ways = {}

  -- Notes the entries that a command may remove from a stream. Returns false if only the whole value serves. A script that is likely to be
  -- undone leaves for its run on copies at once, because this undo is slow.
  local function keep_entries(name, entries)
    if not entries or not entries[1] then return entries and true end
    if not taken[name] then
      local facts = facts_of('xINFO', 'STREAM', name)
      if (facts.length or 0) <= 1000 or facts['first-entry'][1] == '0-1' or (facts['pids-tracked'] or 0) > 0 then return false end
      if not may('xADD', name, '*', '', '') or not may('xRANGE', name, '-', '+') then return false end
      local lost, later = {}, {}
      run.must_leave, taken[name], redelivered[name] = run.must_leave or find(run.options, constant.expects_copies, 1, true), lost, later
      step('entries', name, lost, facts, later)
    end
    for _, entry in ipairs(entries) do taken[name][entry[1]] = entry end
    return true
  end

  -- The position of the last word of the trim that begins at `first` of `args`, and that of its threshold. Nothing if there is no trim.
  local function trim_at(first)
    local args, n = call.args, call.n
    local strategy = option(args, first)
    if strategy ~= 'maxlen' and strategy ~= 'minid' then return end
    local at = first + ((args[first + 1] == '~' or args[first + 1] == '=') and 2 or 1)
    return at < n and option(args, at + 1) == 'limit' and at + 2 or at, at
  end

  -- The entries that this trim may remove, after so many are `added`. False if a DUMP is cheaper.
  --
  -- With `~` a server trims whole nodes, and mostly nothing, which no read tells. So in a long stream, this raises the MAXLEN in `args` until
  -- an average node is due. Otherwise each call would read half a node.
  local function trimmed(name, first, last, at, added)
    local args = call.args
    local length, is_by_id = ask('xLEN', name), option(args, first) == 'minid'
    local limit, most = last > at and integer(args, last, 0) or 0, 500 + math.floor(length / 16)
    local count = math.min(is_by_id and length or length + added - integer(args, at, 0), limit > 0 and limit or length, most + 1)
    if not is_by_id and args[first + 1] == '~' and length > 1000 and count > 0 and last == at and find(option(args, at), '^[1-9]%d*$')
      and count < math.floor(length / (facts_of('xINFO', 'STREAM', name)['radix-tree-keys'] or length)) then
      args[at], count = length + added, 0
    end
    local entries = count <= 0 and {}
      or may('xRANGE', name, '-', '+') and ask('xRANGE', name, '-', is_by_id and '(' .. option(args, at) or '+', 'COUNT', count)
    return entries and #entries <= most and entries
  end

  function ways.Named(name, first, every)
    local args, n = call.args, call.n
    local entries = {}
    for index = first + 1, n, every do
      local id = gsub(option(args, index), '^[^-]+$', '%0-0')
      entries[#entries + 1] = (ask('xREVRANGE', name, id, id) or {})[1]
    end
    return keep_entries(name, entries)
  end

  -- Notes the counters of a stream, which XDEL does not take back. Returns false if only the whole value can restore them.
  local function keep_counters(name)
    local info = ask('xINFO', 'STREAM', name)
    return info and (facts_in(info)['last-generated-id'] or '0-0') ~= '0-0' and step('counters', name, info)
  end

  function ways.Trim(name)
    local command, args, n = call.command, call.args, call.n
    if command == 'xtrim' then
      local last, at = trim_at(3)
      return last == n and keep_entries(name, trimmed(name, 3, last, at, 0))
    end
    counted[name] = counted[name] or keep_counters(name)
    if not counted[name] then return false end
    local first = behind(args, ' nomkstream keepref ', 3)
    local last, at = trim_at(first)
    if not find(option(args, last and behind(args, ' nomkstream keepref ', last + 1) or first), '^[*%d]') then return false end
    if last and not keep_entries(name, trimmed(name, first, last, at, 1)) then return false end
    return function(id) return id and step('xDEL', name, id) end
  end

  return ways
end

return undo_streams

-- The ways of `undo.lua` for streams. For each stream, `counted` tells whether its counters are noted, `taken` has the entries that it may
-- have lost, and `redelivered` the steps that need those entries back.
-- luacheck: globals args steps counted taken redelivered must_leave
-- luacheck: read globals command n rights ask may step integer behind facts_of is_large word option find match gsub
local ways = {}
-- XGROUP HELP tells a backup or a migration that this XSETID is weft's own (`ops/copier/streams.rs`).
local function set_id(...) return ask('xSETID', ...) and ask('xGROUP', 'HELP') end

local function is_before(entry, other)
  local time, sequence = match(entry[1], '(%d+)-(%d+)')
  local other_time, other_sequence = match(other[1], '(%d+)-(%d+)')
  if time == other_time then time, other_time = sequence, other_sequence end
  return #time < #other_time or #time == #other_time and time < other_time
end

-- The first `count` of `words`, before the further arguments. `unpack` gives only some 8,000 values, but a call can pass on any number.
local function spread(words, count, ...)
  if count == 0 then return ... end
  return spread(words, count - 2, words[count - 1], words[count], ...)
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
    while lost[1] and is_before(lost[#lost], entry) do all[#all + 1] = table.remove(lost) end
    all[#all + 1] = entry
  end
  while lost[1] do all[#all + 1] = table.remove(lost) end
  local last, deleted = facts['last-generated-id'], before['max-deleted-entry-id']
  ask('xTRIM', name, 'MAXLEN', 0)
  if facts['max-deleted-entry-id'] ~= '0-0' then set_id(name, last, 'MAXDELETEDID', '0-1') end
  set_id(name, '0-1')
  for _, entry in ipairs(all) do
    local excess = math.max(#entry[2] - 7900, 0)
    ask('xADD', name, entry[1], spread(entry[2], excess, unpack(entry[2], excess + 1)))
  end
  set_id(name, last, 'ENTRIESADDED', facts['entries-added'], 'MAXDELETEDID', deleted)
end

-- Notes the entries that a command may remove from a stream. Returns false if only the whole value serves. A script that is likely to be
-- undone leaves for its run on copies at once, because this undo is slow.
local function keep_entries(name, entries)
  if not entries or not entries[1] then return entries and true end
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
  for _, entry in ipairs(entries) do taken[name][entry[1]] = entry end
  return true
end

-- The position of the last word of the trim that begins at `first` of `args`, and that of its threshold. Nothing if there is no trim.
local function trim_at(first)
  if option(args, first) ~= 'maxlen' and option(args, first) ~= 'minid' then return end
  local at = first + ((args[first + 1] == '~' or args[first + 1] == '=') and 2 or 1)
  return option(args, at + 1) == 'limit' and at + 2 or at, at
end

-- The entries that this trim may remove, after so many are `added`. False if a DUMP is cheaper.
--
-- With `~` a server trims whole nodes, and mostly nothing, which no read tells. So in a long stream, this raises the MAXLEN in `args` until
-- an average node is due. Otherwise each call would read half a node.
local function trimmed(name, first, added)
  local length, last, at = ask('xLEN', name), trim_at(first)
  local is_by_id, limit, most = option(args, first) == 'minid', last > at and integer(last, 0) or 0, 500 + math.floor(length / 16)
  local count = math.min(is_by_id and length or length + added - integer(at, 0), limit > 0 and limit or length, most + 1)
  if not is_by_id and args[first + 1] == '~' and length > 1000 and count > 0 and last == at and find(option(args, at), '^[1-9]%d*$')
    and count < math.floor(length / (facts_of('xINFO', 'STREAM', name)['radix-tree-keys'] or length)) then
    args[at], count = length + added, 0
  end
  local entries = count <= 0 and {}
    or may('xRANGE', name, '-', '+') and ask('xRANGE', name, '-', is_by_id and '(' .. option(args, at) or '+', 'COUNT', count)
  return entries and #entries <= most and entries
end

function ways.Named(name, first, every)
  local entries = {}
  for index = first + 1, n, every do
    local id = gsub(option(args, index), '^[^-]+$', '%0-0')
    entries[#entries + 1] = (ask('xREVRANGE', name, id, id) or {})[1]
  end
  return keep_entries(name, entries)
end

-- Notes the counters of a stream, which XDEL does not take back. Returns false if only the whole value can restore them.
local function keep_counters(name)
  local facts = facts_of('xINFO', 'STREAM', name)
  local last, deleted = facts['last-generated-id'], facts['max-deleted-entry-id']
  if not last or last == '0-0' then return false end
  return step(function()
    local now = facts_of('xINFO', 'STREAM', name)['last-generated-id']
    if now == last then return end
    -- A server takes no last ID below the last deleted one, so that goes back first. No command resets it to none: that trace stays.
    set_id(name, now, 'ENTRIESADDED', facts['entries-added'], 'MAXDELETEDID', deleted == '0-0' and '0-1' or deleted)
    set_id(name, last)
  end)
end

function ways.Trim(name)
  if command == 'xtrim' then return trim_at(3) == n and keep_entries(name, trimmed(name, 3, 0)) end
  local first = behind(' nomkstream keepref ', 3)
  local last = trim_at(first)
  counted[name] = counted[name] or keep_counters(name)
  return counted[name] and find(option(args, last and behind(' nomkstream keepref ', last + 1) or first), '^[*%d]')
    and (not last or keep_entries(name, trimmed(name, first, 1))) and function(id) return id and step('xDEL', name, id) end
end

-- Notes the deliveries of the command's group that XPENDING finds. XCLAIM brings one back only if it has a consumer, and its entry.
local function keep_deliveries(name, ...)
  -- A later command may remove an entry, so this undo must follow the one that puts all entries back.
  local undo, group = redelivered[name] or steps, args[3]
  local pending = may('xPENDING', name, '') and may('xCLAIM', name, '', '', 0, 0) and (ask('xPENDING', name, group, ...) or {})
  for _, before in ipairs(pending or {}) do
    local id = before[1]
    if (before[2] or '') == '' or not ask('xREVRANGE', name, id, id)[1] then return false end
    undo[#undo + 1] = function()
      local now = (ask('xPENDING', name, group, id, id, 1) or {})[1]
      if now and now[2] == before[2] and now[3] == before[3] and now[4] == before[4] then return end
      ask('xCLAIM', name, group, before[2], 0, id, 'IDLE', before[3], 'RETRYCOUNT', before[4], 'FORCE', 'JUSTID')
    end
  end
  return pending and true
end

function ways.Ack(name, first)
  for index = first or 4, n do
    local id = option(args, index)
    if id ~= 'justid' and not (find(id, '^%d') and keep_deliveries(name, id, id, 1)) then return false end
  end
  return true
end

-- Notes where the command's group stands, and whether it has the command's consumer.
local function keep_group(name)
  if not (is_large(name) and may('xACK', name, '', 0) and may('xGROUP', 'SETID', name, '', 0)) then return false end
  local undo, group, consumer, last, read, is_new = redelivered[name] or steps, word(args, 3), word(args, 4), nil, nil, true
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

function ways.Claim(name)
  if command == 'xclaim' then return keep_group(name) and ways.Ack(name, 6) end
  local count = option(args, 7) == 'count' and integer(8, 0)
  -- XAUTOCLAIM looks at ten deliveries for each that it may take.
  return behind(' justid ', count and 9 or 7) > n and keep_group(name) and keep_deliveries(name, args[6], '+', 10 * (count or 100))
end

function ways.Read(name)
  local at, count = behind(' noack ', 5), 0
  if option(args, at) == 'count' then at, count = behind(' noack ', at + 2), integer(at + 1, 0) end
  local is_kept = option(args, 2) == 'group' and option(args, at) == 'streams' and keep_group(name)
  for index = at + 1, (n + at) / 2 do
    local after = gsub(option(args, index + (n - at) / 2), '^%d+$', '%0-0')
    if is_kept and args[index] == name and after ~= '>' then
      is_kept = keep_deliveries(name, '(' .. after, '+', count > 0 and count or 2 ^ 31, args[4])
    end
  end
  return is_kept
end

return ways

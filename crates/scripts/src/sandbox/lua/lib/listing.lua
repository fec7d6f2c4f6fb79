-- KEYS, SCAN, DBSIZE and RANDOMKEY in a run on copies. weft supplies a view of what all shards have, and the copies show what the script
-- and the earlier commands of its transaction have changed since. `state` is that of `scope/copies.lua`.
--
-- SCAN goes through the names in the order of their digests. So a cursor keeps its meaning while keys come and go, also in a later call.
local notes = require('notes')
local listing = {}

-- The copies whose names begin with `prefix`, and then match `pattern`. KEYS may be renamed.
function listing.copies_like(prefix, pattern)
  local names, cursor, seen = redis.pcall('KEYS', prefix .. pattern), '0', {}
  if not names.err then return names end
  names = {}
  repeat
    local page = redis.call('SCAN', cursor, 'MATCH', prefix .. pattern, 'COUNT', 10000)
    for _, name in ipairs(page[2]) do
      if not seen[name] then names[#names + 1], seen[name] = name, true end
    end
    cursor = page[1]
  until cursor == '0'
  return names
end

-- The names that match `pattern` now, and are of this `kind` unless that is empty.
function listing.names(state, view, kind, pattern)
  local found, is_in_view = {}, {}
  for _, name in ipairs(view) do
    if state.fetched[name] or state.guessed[name] then is_in_view[name] = true else found[#found + 1] = name end
  end
  for _, copy in ipairs(listing.copies_like(state.prefix, pattern)) do
    local name = string.sub(copy, #state.prefix + 1)
    local fits = kind == ''
    if not fits and state.fetched[name] == 'placeholder' then
      fits = is_in_view[name]
    elseif not fits then
      fits = redis.call('TYPE', copy).ok == kind
    end
    if fits then found[#found + 1] = name end
  end
  return found
end

-- Sorts `names` for SCAN. Returns their cursors in order, and the names at each cursor.
function listing.sort(names)
  local order, at = {}, {}
  for _, name in ipairs(names) do
    local cursor = tonumber(string.sub(redis.sha1hex(name), 1, 7), 16) + 1
    if at[cursor] then
      table.insert(at[cursor], name)
    else
      at[cursor], order[#order + 1] = { name }, cursor
    end
  end
  table.sort(order)
  return { order = order, at = at }
end

-- The reply to a SCAN of `sorted`, without the keys that the script has deleted since.
function listing.page(state, sorted, cursor, count)
  local order, first, past = sorted.order, 1, #sorted.order + 1
  while first < past do
    local middle = math.floor((first + past) / 2)
    if order[middle] < cursor then first = middle + 1 else past = middle end
  end
  local page = {}
  while order[first] and #page < count do
    for _, name in ipairs(sorted.at[order[first]]) do
      local has_copy = state.fetched[name] or state.guessed[name]
      if not has_copy or redis.call('EXISTS', state.prefix .. name) == 1 then page[#page + 1] = name end
    end
    first = first + 1
  end
  return { string.format('%d', order[first] or 0), page }
end

-- Returns the function `survey` for `general.lua`. It calls `doubt` if it has to take a view for empty.
function listing.open(run, state, doubt)
  local lower = string.lower
  local copies_like, scans, picked = listing.copies_like, {}, 0
  -- For each key that weft has fetched for any command, its type before the first one.
  local types, existed = state.lists.types or {}, 0
  state.fetched = {}
  for at = 1, #types, 2 do
    state.fetched[types[at]] = types[at + 1]
    if types[at + 1] ~= 'none' then existed = existed + 1 end
  end
  return function(command, args, n)
    local kind, pattern, count = '', '*', 10
    if command ~= 'keys' or n ~= 2 then
      -- The server reports what is wrong with the command.
      local reply = redis.pcall(unpack(args, 1, n))
      if type(reply) == 'table' and reply.err then return reply end
    else
      pattern = args[2]
    end
    for index = 3, n, 2 do
      local given, value = lower(args[index]), args[index + 1]
      if given == 'match' then pattern = value end
      if given == 'type' then kind = lower(value) end
      if given == 'count' then count = tonumber(value) end
    end
    local name = (command == 'scan' and 'keys' or command) .. ' ' .. kind .. ' ' .. pattern
    if not state.lists[name] then
      doubt()
      notes.add(run, 'view', name, '')
      state.lists[name] = {}
    end
    local view = state.lists[name]
    if command == 'dbsize' then return (view[1] or 0) - existed + #copies_like(state.prefix, pattern) end
    local cursor = command == 'scan' and tonumber(args[2]) or 0
    local found = (cursor == 0 or not scans[name]) and listing.names(state, view, kind, pattern)
    if command == 'keys' then return found end
    if command == 'scan' then
      scans[name] = found and listing.sort(found) or scans[name]
      return listing.page(state, scans[name], cursor, count)
    end
    picked = picked % math.max(#found, 1) + 1
    return found[picked] or false
  end
end

return listing

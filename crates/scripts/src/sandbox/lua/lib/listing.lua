-- KEYS, SCAN, DBSIZE and RANDOMKEY in a run on copies. weft supplies a view of what all shards have, and the copies show what the script
-- and the earlier commands of its transaction have changed since. `state` is that of `scope/copies.lua`.
local argument, glob, notes = require('argument'), require('glob'), require('notes')
local listing = {}

-- The keys that match `pattern` and may have a copy, in order: those that weft has fetched for any command, and those that the script has
-- used. Asking the server for the copies would visit all keys of the shard.
function listing.candidates(state, pattern)
  local matches = glob.matcher(pattern)
  local names = {}
  for name in pairs(state.fetched) do
    if matches(name) then names[#names + 1] = name end
  end
  for name in pairs(state.copy_of) do
    if not state.fetched[name] and matches(name) then names[#names + 1] = name end
  end
  table.sort(names)
  return names
end

-- The keys that match `pattern` and have a copy now.
function listing.copied(state, pattern)
  local names = {}
  for _, name in ipairs(listing.candidates(state, pattern)) do
    if redis.call('TYPE', state.prefix .. name).ok ~= 'none' then names[#names + 1] = name end
  end
  return names
end

-- The names that match `pattern` now, in two lists: those with a copy, and the others. Where a key has a copy, that counts instead of
-- the `view`.
function listing.names(state, view, pattern)
  local copied, others = listing.copied(state, pattern), {}
  for _, name in ipairs(view) do
    if not state.fetched[name] and not state.guessed[name] then others[#others + 1] = name end
  end
  return copied, others
end

-- Returns a function that answers a SCAN for `pattern`, of keys of this `kind` unless that is empty. `ask` notes a view that the run lacks.
--
-- The pages and their cursors are the shards' (`proxy/execute/script/scan.rs`), from `SHARDS` on. A scan begins with the new keys,
-- which only the copies have. A cursor among those is `NEW_KEYS` plus an offset.
function listing.scan(state, kind, pattern, ask)
  local NEW_KEYS, SHARDS, PROBE = 2 ^ 28, 2 ^ 29, '536870911'
  local prefix, fetched, format = state.prefix, state.fetched, string.format
  local suffix, pages, round = ' ' .. kind .. ' ' .. pattern, {}, 0
  -- A view has a cursor, and for each page the next cursor, the number of its names, and the names.
  for name, view in pairs(state.lists) do
    local own_round, own_suffix = string.match(name, '^scan%S*:(%d+)( .*)$')
    if own_suffix == suffix then
      local cursor, at = view[1], 2
      while view[at] do
        local page = { view = view, next = view[at], first = at + 2, last = at + 1 + view[at + 1] }
        pages[cursor] = page
        cursor, at = page.next, page.last + 1
      end
      round = math.max(round, own_round + 1)
    end
  end

  -- Whether a key that has a copy belongs in the scan now.
  local function fits(name)
    local now = string.lower(redis.call('TYPE', prefix .. name).ok)
    return now ~= 'none' and (kind == '' or now == kind or fetched[name] == 'placeholder')
  end

  local function is_kept(name)
    return not fetched[name] and not state.guessed[name] or fits(name)
  end

  local function new_keys()
    local names = {}
    local wanted = string.find(' string list set zset hash stream ', ' ' .. kind .. ' ', 1, true) and kind or 'other'
    for _, name in ipairs(listing.candidates(state, pattern)) do
      local before = fetched[name] or 'none'
      local is_new = before == 'none' or kind ~= '' and before ~= wanted and before ~= 'placeholder'
      if is_new and fits(name) then names[#names + 1] = name end
    end
    return names
  end

  -- Answers a SCAN whose page weft has not fetched. The first answer has the cursor `PROBE`: a script that comes back with it scans in a
  -- loop, and gets many pages at once. Most loops that begin a scan also finish it, so these skip the smallest batch.
  local probed
  local function without_page(cursor, count)
    local function view(number) return 'scan:' .. cursor .. ':' .. format('%d', count) .. ':' .. number .. suffix end
    ask(view(round))
    if round > 0 then return { '0', {} } end
    probed = { view(tonumber(cursor) == SHARDS and 2 or 1), view(0) }
    return { PROBE, {} }
  end

  local new
  return function(cursor, count)
    if probed and cursor == PROBE then
      ask(probed[1], probed[2])
      return { '0', {} }
    end
    local names, is_new, number = {}, {}, tonumber(cursor) or 0
    local is_at_new_keys = number < SHARDS
    if is_at_new_keys then cursor = format('%d', SHARDS) end
    local page = pages[cursor]
    if not page then return without_page(cursor, count) end
    if is_at_new_keys then
      local offset = math.max(number - NEW_KEYS, 0)
      new = offset > 0 and new or new_keys()
      for at = offset + 1, math.min(offset + count, #new) do
        if fits(new[at]) then names[#names + 1] = new[at] end
      end
      if offset + count < #new then return { format('%d', NEW_KEYS + offset + count), names } end
    end
    for _, name in ipairs(names) do is_new[name] = true end
    -- Short pages are joined, so that a large COUNT brings all keys of a small database.
    while page and (#names == 0 or #names + page.last - page.first < count) do
      for at = page.first, page.last do
        local name = page.view[at]
        if not is_new[name] and is_kept(name) then names[#names + 1] = name end
      end
      cursor = page.next
      page = pages[cursor]
    end
    return { cursor, names }
  end
end

-- Returns the function `survey` for `general.lua`. It calls `doubt` if it has to take a view for empty.
function listing.open(run, state, doubt)
  local word, option = argument.word, argument.option
  local scans, asked, accepted, picked = {}, {}, {}, 0
  -- For each key that weft has fetched for any command, its type before the first one.
  local types, existed = state.lists.types or {}, 0
  state.fetched = {}
  for at = 1, #types, 2 do
    state.fetched[types[at]] = types[at + 1]
    if types[at + 1] ~= 'none' then existed = existed + 1 end
  end

  -- Asks weft for the view `name`, perhaps in place of one that the run has asked for before.
  local function ask(name, replaced)
    if asked[name] then return end
    asked[name] = true
    doubt()
    notes.add(run, 'view', name, replaced or '')
  end

  local function scan(cursor, args, n)
    local kind, pattern, count = '', '*', 10
    for index = 3, n, 2 do
      local given = option(args, index)
      if given == 'match' then pattern = word(args, index + 1) end
      if given == 'type' then kind = string.gsub(option(args, index + 1), '%s', '_') end
      if given == 'count' then count = math.min(tonumber(args[index + 1]), 2 ^ 30) end
    end
    local name = kind .. ' ' .. pattern
    scans[name] = scans[name] or listing.scan(state, kind, pattern, ask)
    return scans[name](cursor, count)
  end

  return function(command, args, n)
    local first = word(args, 2)
    -- A cursor of weft's may be too wide for a server.
    if command == 'scan' and type(first) == 'string' and string.find(first, '^%d+$') then args[2] = '0' end
    local words = cmsgpack.pack(unpack(args, 1, n))
    if not accepted[words] and (command ~= 'keys' or n ~= 2) then
      -- The server reports what is wrong with the command.
      local reply = redis.pcall(unpack(args, 1, n))
      if type(reply) == 'table' and reply.err then return reply end
      accepted[words] = true
    end
    if command == 'scan' then return scan(first, args, n) end
    local pattern = command == 'keys' and first or '*'
    local name = command .. '  ' .. pattern
    if not state.lists[name] then ask(name) end
    local view = state.lists[name] or {}
    if command == 'dbsize' then
      return (view[1] or 0) - existed + #listing.copied(state, pattern)
    end
    local copied, others = listing.names(state, view, pattern)
    if command == 'keys' then
      -- The copies come first. A script that computes with each value then meets them before a key that the run lacks, so that key
      -- can get a stand-in (`search.lua`).
      for _, other in ipairs(others) do copied[#copied + 1] = other end
      return copied
    end
    picked = picked % math.max(#others + #copied, 1) + 1
    return others[picked] or copied[picked - #others] or false
  end
end

return listing

-- KEYS, SCAN, DBSIZE and RANDOMKEY in a run on copies. weft supplies a view of what all shards have, and the copies show what the script
-- and the earlier commands of its transaction have changed since. `state` is that of `scope/copies.lua`.
local argument, notes = require('argument'), require('notes')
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

-- The names that match `pattern` now, in two lists: those with a copy, and the others. Where a key has a copy, that counts instead of
-- the `view`.
function listing.names(state, view, pattern)
  local copied, others = {}, {}
  for at, copy in ipairs(listing.copies_like(state.prefix, pattern)) do copied[at] = string.sub(copy, #state.prefix + 1) end
  for _, name in ipairs(view) do
    if not state.fetched[name] and not state.guessed[name] then others[#others + 1] = name end
  end
  return copied, others
end

-- Returns a function that gives a page of `names` in the order of their digests, as version 0.6.0 does. It skips those that fail `is_kept`.
function listing.by_digest(names, is_kept)
  local order, names_at = {}, {}
  for _, name in ipairs(names) do
    local cursor = tonumber(string.sub(redis.sha1hex(name), 1, 7), 16) + 1
    if not names_at[cursor] then names_at[cursor], order[#order + 1] = {}, cursor end
    names_at[cursor][name] = true
  end
  table.sort(order)

  return function(cursor, count)
    local first, past = 1, #order + 1
    while first < past do
      local middle = math.floor((first + past) / 2)
      if order[middle] < cursor then first = middle + 1 else past = middle end
    end
    local page = {}
    while order[first] and #page < count do
      for name in pairs(names_at[order[first]]) do
        if is_kept(name) then page[#page + 1] = name end
      end
      first = first + 1
    end
    return { string.format('%d', order[first] or 0), page }
  end
end

-- Returns a function that answers a SCAN for `pattern`, of keys of this `kind` unless that is empty. `ask` notes a view that the run lacks.
--
-- The pages and their cursors are the shards' (`proxy/execute/script/scan.rs`), from `SHARDS` on. A cursor up to `DIGESTS` is a digest.
-- One between the two is an offset among the new keys, which only the copies have. A scan begins with those.
function listing.scan(state, kind, pattern, ask)
  local DIGESTS, SHARDS, PROBE = 2 ^ 28, 2 ^ 29, '536870911'
  local prefix, fetched, format = state.prefix, state.fetched, string.format
  local suffix, pages, round, all = ' ' .. kind .. ' ' .. pattern, {}, 0, nil
  -- A view has the word 'all' and all names. Or it has a cursor, and for each page the next cursor, the number of its names, and the names.
  for name, view in pairs(state.lists) do
    local own_round, own_suffix = string.match(name, '^scan%S*:(%d+)( .*)$')
    if own_suffix == suffix and view[1] == 'all' then
      all = view
    elseif own_suffix == suffix then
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
    for _, copy in ipairs(listing.copies_like(prefix, pattern)) do
      local name = string.sub(copy, #prefix + 1)
      local before = fetched[name] or 'none'
      local is_new = before == 'none' or kind ~= '' and before ~= wanted and before ~= 'placeholder'
      if is_new and fits(name) then names[#names + 1] = name end
    end
    table.sort(names)
    return names
  end

  local sorted
  local function page_of_all(cursor, count)
    local digest = tonumber(cursor) or 0
    if digest == 0 or not sorted then
      local names = new_keys()
      for at = 2, #all do names[#names + 1] = all[at] end
      sorted = listing.by_digest(names, is_kept)
    end
    return sorted(digest <= DIGESTS and digest or 0, count)
  end
  if all then return page_of_all end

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
    local is_at_new_keys = number <= 0 or number > DIGESTS and number < SHARDS
    if is_at_new_keys then cursor = format('%d', SHARDS) end
    local page = pages[cursor]
    if not page then return without_page(cursor, count) end
    if is_at_new_keys then
      local offset = math.max(number - DIGESTS, 0)
      new = offset > 0 and new or new_keys()
      for at = offset + 1, math.min(offset + count, #new) do
        if fits(new[at]) then names[#names + 1] = new[at] end
      end
      if offset + count < #new then return { format('%d', DIGESTS + offset + count), names } end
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
      return (view[1] or 0) - existed + #listing.copies_like(state.prefix, pattern)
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

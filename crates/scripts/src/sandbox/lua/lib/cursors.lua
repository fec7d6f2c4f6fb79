-- SSCAN, HSCAN and ZSCAN on a copy. A server's cursor is a position in its own hash table, and means nothing at another server.
--
-- So the pages come from the key's shard (`txn/protocol/lua/fetch.lua`), without the elements that the copy has lost. If the copy has others
-- when a scan begins, the pages follow the digests of the elements. Those cursors are multiples of `UNIT`, which a server takes for 0.
local argument = require('argument')
local cursors = {}

-- `state` is that of `scope/copies.lua`, and `stop` ends the run.
function cursors.open(run, state, stop)
  local sub, format = string.sub, string.format
  local word, option = argument.word, argument.option
  local UNIT, ALL, known = 2 ^ 30, 2 ^ 31, {}
  for _, packed in ipairs(state.lists.pages or {}) do
    local scan, pages = cmsgpack.unpack(packed)
    known[scan] = known[scan] or {}
    for cursor, page in pairs(pages) do known[scan][cursor] = page end
  end

  -- Adds the pages of `all` from `cursor` on, in the order of the digests. An element has `width` words.
  local function add_pages(pages, all, width, cursor, count)
    local buckets, order, page = {}, {}, {}
    -- A server's cursor tells nothing about this order.
    local first = tonumber(cursor) % UNIT == 0 and tonumber(cursor) or 0
    for at = 1, #all, width do
      local place = tonumber(sub(redis.sha1hex(all[at]), 1, 4), 16) * UNIT
      if place >= first then
        if not buckets[place] then buckets[place], order[#order + 1] = {}, place end
        for index = at, at + width - 1 do table.insert(buckets[place], all[index]) end
      end
    end
    table.sort(order)
    for _, place in ipairs(order) do
      if #page >= count * width then
        pages[cursor] = { format('%d', place), page }
        cursor, page = pages[cursor][1], {}
      end
      for _, item in ipairs(buckets[place]) do page[#page + 1] = item end
    end
    pages[cursor] = { '0', page }
  end

  -- Whether a full scan of `pages` finds each element of `all`.
  local function covers(pages, all, width)
    local found, cursor = {}, '0'
    repeat
      local page = pages[cursor]
      for at = 1, #page[2], width do found[page[2][at]] = true end
      cursor = page[1]
    until cursor == '0'
    for at = 1, #all, width do
      if not found[all[at]] then return false end
    end
    return true
  end

  -- The elements of `page` that `copy` has now, with their present values.
  local function present(name, copy, page, width)
    local test, items = name == 'sscan' and 'SISMEMBER' or name == 'hscan' and 'HGET' or 'ZSCORE', {}
    redis.setresp(2)
    for at = 1, #page, width do
      local value = redis.call(test, copy, page[at])
      if value and value ~= 0 then
        items[#items + 1] = page[at]
        -- ZSCAN spells some scores in another way.
        if width == 2 then items[#items + 1] = name == 'zscan' and tonumber(value) == tonumber(page[at + 1]) and page[at + 1] or value end
      end
    end
    redis.setresp(run.resp)
    return items
  end

  -- Returns the reply to a scan, to which the copy has given `reply`.
  return function(name, args, n, reply)
    if reply.err or redis.call('EXISTS', args[2]) == 0 then return reply end
    local start = tonumber(args[3]) or 0
    if start == 0 and reply[1] == '0' then return reply end
    local key, cursor, pattern, count, bare, at = state.clients[args[2]], start == 0 and '0' or word(args, 3), '*', 10, {}, 4
    while at <= n do
      local given = option(args, at)
      if given == 'match' then pattern = word(args, at + 1) elseif given == 'count' then count = tonumber(args[at + 1]) else bare[1] = given end
      at = at + (given == bare[1] and 1 or 2)
    end
    local scan, width = cmsgpack.pack(name, key, pattern, bare), (name == 'sscan' or bare[1]) and 1 or 2
    local pages, is_own = known[scan] or {}, state.touched or state.guessed[key] or start > 0 and start % UNIT == 0
    known[scan] = pages
    if not pages[cursor] and not is_own then return stop('scan', key, cmsgpack.pack(scan, cursor, math.min(count, ALL))) end
    if not pages[cursor] or start == 0 then
      local all = redis.call(name, args[2], 0, 'MATCH', pattern, 'COUNT', ALL, unpack(bare))[2]
      if not pages[cursor] or not covers(pages, all, width) then add_pages(pages, all, width, cursor, count) end
    end
    return { pages[cursor][1], present(name, args[2], pages[cursor][2], width) }
  end
end

return cursors

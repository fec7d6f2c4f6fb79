-- Runs the steps of `undo.lua`, from the last to the first. They leave a key alone that is as it was, so that its watches hold.
local argument, shard = require('argument'), require('shard')
local undo_restore = {}

-- `token` is a value that no list has.
function undo_restore.all(steps, token)
  local find, sub, match, format = string.find, string.sub, string.match, string.format
  local option = argument.option
  local ask, facts_in, facts_of = shard.ask, shard.facts_in, shard.facts_of
  local restore = {}

  -- The digits of a time, which Lua may have rounded up beyond the latest one.
  local function moment(time) return format('%.0f', math.min(math.max(time, 0), 2 ^ 63 - 1024)) end

  -- `value` is a DUMP, or else `is_text`. A time series is restored in any case, so that its rules can be made again.
  -- Without `expires`, the key still has its expiry.
  function restore.value(name, expires, value, encoding, is_text, is_series)
    if not value then return ask('uNLINK', name) end
    expires = expires or ask('pEXPIRETIME', name)
    local is_same = ask(is_text and 'gET' or 'dUMP', name) == value and (is_text or ask('oBJECT', 'ENCODING', name) == encoding)
    if is_same and not is_series and ask('pEXPIRETIME', name) == expires then return end
    if not is_text then return ask('rESTORE', name, moment(expires), value, 'REPLACE', 'ABSTTL') end
    ask('sET', name, value)
    if expires > 0 then ask('pEXPIREAT', name, moment(expires)) end
  end

  function restore.expiry(name, expires)
    if ask('pEXPIRETIME', name) == tonumber(expires) then return end
    if expires > 0 then ask('pEXPIREAT', name, moment(expires)) else ask('pERSIST', name) end
  end

  function restore.Push(length, command, args) return length > 0 and ask(sub(command, 1, 1) .. 'POP', args[2], #args - 2) end

  function restore.Move(element, command, args)
    if not element then return end
    local from, to = 'r', 'l'
    if find(command, 'lmove') then from, to = sub(option(args, 4), 1, 1), sub(option(args, 5), 1, 1) end
    ask(to .. 'POP', args[3])
    ask(from .. 'PUSH', args[2], element)
  end

  -- LINSERT finds an element by its value, so that element gets a unique value for a moment.
  function restore.Equal(_, _, args, places)
    local name, value = args[2], args[4]
    table.sort(places)
    for _, place in ipairs(places) do
      local there = ask('lINDEX', name, place)
      if not there then ask('rPUSH', name, value) end
      if there and ask('lSET', name, place, token) and ask('lINSERT', name, 'BEFORE', token, value) then ask('lSET', name, place + 1, there) end
    end
  end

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

  -- The `later` steps need the entries.
  function restore.entries(name, entries, before, later)
    put_back(name, entries, before)
    for index = #later, 1, -1 do later[index]() end
  end

  function restore.entry(id, name) return id and ask('xDEL', name, id) end

  function restore.counters(name, info)
    local before = facts_in(info)
    local last, deleted, added = before['last-generated-id'], before['max-deleted-entry-id'], before['entries-added']
    local now = facts_of('xINFO', 'STREAM', name)['last-generated-id']
    if now == last then return end
    -- A server takes no last ID below the last deleted one, so that goes back first. No command resets it to none: that trace stays.
    set_id(name, now, 'ENTRIESADDED', added, 'MAXDELETEDID', deleted == '0-0' and '0-1' or deleted)
    set_id(name, last)
  end

  if steps[1] then redis.setresp(2) end
  for index = #steps, 1, -1 do
    local step = steps[index]
    if type(step) == 'function' then
      step()
    elseif restore[step[1]] then
      restore[step[1]](unpack(step, 2, table.maxn(step)))
    else
      ask(unpack(step))
    end
  end
end

return undo_restore

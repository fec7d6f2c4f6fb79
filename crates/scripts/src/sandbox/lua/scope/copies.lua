-- For a script that runs on copies of its keys, at another place than the keys. What the script writes counts only when weft has read it
-- from the copies. KEYS holds the names of the copies. ARGV holds weft's argument; the `terms`, which are the meter's steps and KiB and the
-- number of stand-ins; the lists; and the client's arguments. The lists come as their number, then for each its name, its length and its
-- elements. A key that the script has not declared counts as absent, and a view that is not among the lists counts as empty. The script
-- notes both, and weft fetches them for the next round. It may find `limit` such keys.
-- Further letters in weft's argument say that the data may be made up from the start (`d`), that another command may make this one run
-- again (`o`), and that weft wants to hear which declared keys it uses (`u`).
notes = base .. 'c:' .. token
local copies, clients, prefix, stays, terms, shift = {}, {}, notes .. ':', false, ARGV[2], 3
for index = 1, count do
  local copy = KEYS[index]
  local name = sub(copy, #prefix + 1)
  copies[name], clients[copy], KEYS[index] = copy, name, name
end
local lists, guessed, guesses, picked = {}, {}, 0, 0
for _ = 1, ARGV[shift] do
  local length, list = tonumber(ARGV[shift + 2]), {}
  for index = 1, length do list[index] = ARGV[shift + 2 + index] end
  lists[ARGV[shift + 1]] = list
  shift = shift + 2 + length
end
-- `omitted`: how many elements each excerpt lacks. `touched`: the excerpts that the present call uses. `unread`: declared keys that weft
-- has not fetched, since no earlier call has used them. `unused`: declared keys whose first use weft wants to hear of.
local omitted, unread, unused = {}, {}, {}
for at = 1, lists.marks and #lists.marks or 0, 2 do
  local name, mark = lists.marks[at], lists.marks[at + 1]
  omitted[name], unread[name] = tonumber(mark), mark == 'unread'
end
for index = 1, find(rights, 'u', 1, true) and math.min(count - hidden, 64) or 0 do unused[KEYS[index]] = true end

-- The meter wants a look after `due` steps, or when Lua's memory reaches its `ceiling`.
local meter, due, ceiling
-- A note is a write, after which no server kills the script. So its draws are noted only when it may have to run again.
function drew()
  local fresh = chance and (meter or find(rights, 'o', 1, true)) and chance.take() or ''
  if fresh ~= '' then tell('draws', fresh, '') end
end
-- From here on the run may have made-up data.
local function doubt()
  meter = meter or (function()
    @meter@
  end)()
  drew()
end
if find(rights, 'd', 1, true) then doubt() end

-- Ends the run like a refusal. The note says why, and by default that the meter has run out.
local function stop(reason, name, text)
  if not refused then
    doubt()
    tell(reason or 'stop', name or '', text or '')
    refused = '@mark@' .. token .. ' - '
  end
  return { err = refused }
end
function step()
  if not due then return end
  due = due - 1
  if (due < 0 or gcinfo() >= ceiling) and not meter.spend(0, 0) then error(stop()) end
end
function repeated(...)
  local text, times = ...
  local bytes = meter and (times and #tostring(text) or 1) * (tonumber(times or text) or 0)
  if bytes and bytes > 65536 and not meter.spend(1, bytes) then error(stop()) end
  return ...
end
function admit(args, n)
  touched = nil
  return meter and not meter.spend_words(args, n) and stop()
end

local function carry_out(name, args, n)
  if meter and not meter.spend_numbers(name, args, n) then return stop() end
  return real.pcall(unpack(args, 1, n))
end

-- `written`: the keys that the present call may write. `room`: the bytes that are left for notes of writes to whole copies.
local written, room, noted = nil, 65536, {}
-- `value` in RESP2, as far as weft reads it, with the client's names of keys. Unless it `is_kept`, words beyond the room are cut.
local function encoded(value, is_kept)
  local kind = type(value)
  if kind == 'string' then
    if not is_kept then room = room - 64 - #value end
    value = clients[value] or (is_kept or room >= 0) and value or sub(value, 1, 24)
    return format('$%d\r\n', #value) .. value .. '\r\n'
  end
  if kind == 'number' then return format(':%d\r\n', value < 2 ^ 62 and value or 2 ^ 62) end
  if kind ~= 'table' then return value and '+\r\n' or '_\r\n' end
  if value.err or value.ok or value.double then return value.err and '-' .. match(value.err, '^%w*') .. '\r\n' or '+\r\n' end
  local items, named = {}, value.set or value.map
  for index = 1, table.maxn(value) do items[index] = encoded(value[index], is_kept) end
  if named then
    for name, item in pairs(named) do items[#items + 1] = encoded(value.set and name or { name, item }, is_kept) end
  end
  return #items == 1 and '*1\r\n' .. items[1] or format('*%d\r\n', #items) .. table.concat(items)
end
-- Notes a call for `txn/compute/call.rs`. Only a call on an excerpt has an `id`.
local function note_call(id, args, keys, reply, look)
  local text = '*6\r\n' .. encoded(args, id) .. (id and encoded(touched, true) or '*0\r\n') .. encoded(keys, true) .. encoded(reply, id)
  tell('on', id or room < 0 and '-' or '', text .. encoded(look, true) .. (resp == 3 and ':3\r\n' or ':2\r\n'))
end
local function on_whole(name, args, n, writes)
  local reply = carry_out(name, args, n)
  if not writes or not written[1] or type(reply) == 'table' and reply.err then return reply end
  -- Such a command may store far more than its words.
  if meter and (name == 'copy' or name == 'bitop' or find(name, 'store', 1, true)) then
    meter.spend(0, tonumber(real.pcall('MEMORY', 'USAGE', prefix .. written[1])) or 0)
  end
  -- Without room, the keys get the values of their copies. Then one note serves all calls that are alike.
  local like = room < 0 and cmsgpack.pack(name, n, written, type(reply), type(reply) == 'number' and reply > 0 or reply == true)
  if not noted[like] then note_call(nil, args, written, reply) end
  noted[like] = like
  return reply
end

local on_excerpts, paged
-- Returns the reply to a call, and whether the shard of an excerpt has given it.
local function perform(name, args, n, writes, id)
  on_excerpts = on_excerpts or touched and (function()
    @excerpts@
  end)()
  -- The very words that run here are noted, and commit.
  for index = 2, (touched or writes) and n or 0 do
    local kind = type(args[index])
    if kind == 'number' then args[index] = word(args, index) elseif kind ~= 'string' then return real.pcall(unpack(args, 1, n)) end
  end
  local reply, is_answered = (touched and on_excerpts or on_whole)(name, args, n, writes, id)
  if is_answered or name ~= 'sscan' and name ~= 'hscan' and name ~= 'zscan' then return reply, is_answered end
  paged = paged or (function()
    @cursors@
  end)()
  return paged(name, args, n, reply)
end

-- A script that computes with a value ends at the first key that counts as absent, and would find one key in each run. So some runs give
-- an unknown key the value of a key that was found before and has a similar name. Such a run only serves to find more keys.
local stands_in = hidden > 0 and (function()
  local models, room, most = {}, 8388608, tonumber(match(terms, '%d+$'))
  local function shapes(name)
    return gsub(name, '%d+', '0') .. '=', gsub(match(name, '^%D*'), '%w+$', '') .. '*'
  end
  for index = count - hidden + 1, most > 0 and count or 0 do
    local payload, exact, rough = real.call('DUMP', copies[KEYS[index]]), shapes(KEYS[index])
    if payload and #payload <= 16384 then models[exact], models[rough] = payload, payload end
  end
  return function(name)
    if guesses > most then return false end
    local exact, rough = shapes(name)
    local payload = models[exact] or models[rough]
    if not payload or #payload > room then return false end
    room = room - #payload
    meter.grant(0, 20000 + 200 * guesses)
    real.pcall('RESTORE', prefix .. name, 0, payload)
    return true
  end
end)()
local function known_as(name)
  if unread[name] then return not stop('unread') end
  if omitted[name] then
    touched = touched or {}
    touched[#touched + 1] = name
  end
  if unused[name] then
    -- A full server may refuse this note. Without it, a later call only takes one more run.
    real.pcall('RPUSH', notes, 'used', name, '')
    unused[name] = nil
  end
  if copies[name] then return copies[name] end
  if guesses >= limit or is_internal(name) then return end
  guesses = guesses + 1
  doubt()
  meter.grant(200)
  tell('key', name, stands_in and stands_in(name) and '?' or '')
  copies[name], clients[prefix .. name], guessed[name] = prefix .. name, name, true
  return copies[name]
end
-- The server looks for the pattern's keys among the copies, so they have to be there.
local function may_look_by(args, index)
  if find(base, '{', 1, true) then return end
  local kind, source = real.call('TYPE', args[2]).ok, args[2]
  local elements = kind == 'list' and real.call('LRANGE', source, 0, -1) or kind == 'set' and real.call('SMEMBERS', source)
    or kind == 'zset' and real.call('ZRANGE', source, 0, -1) or {}
  local before, behind = match(args[index], '^([^*]*)%*(.*)$')
  behind = match(behind, '^(.-)%->.+$') or behind
  for _, element in ipairs(elements) do
    if not known_as(before .. element .. behind) then return end
  end
  args[index] = prefix .. args[index]
  return true
end
local function refusal(name) return format([[@key@]], name) end
-- The copies whose names match `pattern`. KEYS may be renamed.
local function copies_like(pattern)
  local names, cursor, seen = real.pcall('KEYS', prefix .. pattern), '0', {}
  if not names.err then return names end
  names = {}
  repeat
    local page = real.call('SCAN', cursor, 'MATCH', prefix .. pattern, 'COUNT', 10000)
    for _, name in ipairs(page[2]) do
      if not seen[name] then names[#names + 1], seen[name] = name, true end
    end
    cursor = page[1]
  until cursor == '0'
  return names
end
-- What `command` finds among all keys, with the script's own changes.
local function survey(command, args, n)
  local kind, pattern = '', '*'
  if command ~= 'keys' or n ~= 2 then
    -- The server reports what is wrong with the command.
    local reply = real.pcall(unpack(args, 1, n))
    if type(reply) == 'table' and reply.err then return reply end
  else
    pattern = args[2]
  end
  for index = 3, n, 2 do
    local option = lower(args[index])
    if option == 'match' then pattern = args[index + 1] elseif option == 'type' then kind = lower(args[index + 1]) end
  end
  local name = (command == 'scan' and 'keys' or command) .. ' ' .. kind .. ' ' .. pattern
  local view = lists[name]
  if not view then
    doubt()
    tell('view', name, '')
    view = {}
    lists[name] = view
  end
  local found, now = {}, copies_like(pattern)
  if command == 'dbsize' then return (view[1] or 0) - (view[2] or 0) + #now end
  for index = 1, #view do
    if not copies[view[index]] then found[#found + 1] = view[index] end
  end
  for index = 1, #now do
    if kind == '' or real.call('TYPE', now[index]).ok == kind then found[#found + 1] = sub(now[index], #prefix + 1) end
  end
  if command == 'randomkey' then
    picked = picked % math.max(#found, 1) + 1
    return found[picked] or false
  end
  return command == 'keys' and found or { '0', found }
end
local function note(_, _, n, keys)
  written = keys
  return n
end
local function take_back() end

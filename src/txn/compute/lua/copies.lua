-- For a script that runs on copies of its keys, at another place than the keys. What the script writes counts only when weft has read it
-- from the copies. KEYS holds the names of the copies. ARGV holds weft's argument, the client's names of the keys, the seed
-- of its random numbers, the number of stand-ins, the views and the client's arguments. The views come as their number, then for each its
-- name, its length and its elements. A key that the script has not declared counts as absent, and a view that was not passed counts as
-- empty. The script notes both, and weft fetches them for the next round.
local copies, clients, prefix, stays, shift = {}, {}, base .. 'c:' .. token .. ':', false, count + 4
local seed, stand_ins = ARGV[count + 2], tonumber(ARGV[count + 3])
for index = 1, count do
  local copy, name = KEYS[index], ARGV[index + 1]
  copies[name], clients[copy] = copy, name
  KEYS[index] = name
end
local views, guesses, calls, picked = {}, 0, 0, 0
for _ = 1, ARGV[shift] do
  local length, view = tonumber(ARGV[shift + 2]), {}
  for index = 1, length do view[index] = ARGV[shift + 2 + index] end
  views[ARGV[shift + 1]] = view
  shift = shift + 2 + length
end
-- `omitted`: how many elements each excerpt lacks. `touched`: the excerpts that the present call uses. `unread`: declared keys that weft
-- has not fetched, since no earlier call has used them. `unused`: declared keys whose first use weft wants to hear of.
local omitted, touched, unread, unused = {}, {}, {}, {}
for at = 1, #views.marks, 2 do
  local name, mark = views.marks[at], views.marks[at + 1]
  omitted[name], unread[name] = tonumber(mark), mark == 'unread'
end
for index = 1, views.terms[2] == 'true' and math.min(count - hidden, 64) or 0 do unused[KEYS[index]] = true end
@picks@
@excerpts@
-- A script that computes with a value ends at the first key that counts as absent, and would find one key in each run. So some runs give
-- an unknown key the value of a key that was found before and has a similar name. Such a run only serves to find more keys.
local models, room, patience = {}, 8388608, 10000
local function shapes(name)
  return gsub(name, '%d+', '0') .. '=', gsub(match(name, '^%D*'), '%w+$', '') .. '*'
end
for index = count - hidden + 1, stand_ins > 0 and count or 0 do
  local payload, exact, rough = real.call('DUMP', copies[KEYS[index]]), shapes(KEYS[index])
  if payload and #payload <= 16384 then models[exact], models[rough] = payload, payload end
end
local function stands_in(name)
  if guesses > stand_ins then return false end
  local exact, rough = shapes(name)
  local payload = models[exact] or models[rough]
  if not payload or #payload > room then return false end
  room, patience = room - #payload, 1000
  real.pcall('RESTORE', prefix .. name, 0, payload)
  return true
end
local function known_as(name)
  -- Stop a loop that waits for a key to appear: it would never end.
  if guesses > 0 then calls = calls + 1 end
  if calls > patience + 10 * guesses then return end
  if unread[name] then return tell('unread', '', '') end
  if omitted[name] then touched[#touched + 1] = name end
  if unused[name] then
    -- A full server may refuse this note. Without it, a later call only takes one more run.
    real.pcall('RPUSH', notes, 'used', name, '')
    unused[name] = nil
  end
  if copies[name] then return copies[name] end
  if guesses >= limit or is_internal(name) then return end
  guesses = guesses + 1
  tell('key', name, stands_in(name) and '?' or '')
  copies[name], clients[prefix .. name] = prefix .. name, name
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
  local view = views[name]
  if not view then
    tell('view', name, '')
    view = {}
    views[name] = view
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
-- The kind of a reply, as `command::touch` defines it: a null, a number up to 0, a positive number, anything else.
local kinds = { '_', ':0', ':1', '+' }
local function kind_of(reply, is_element)
  if not reply then return 1 end
  if type(reply) == 'number' then return reply > 0 and 3 or 2 end
  if type(reply) ~= 'table' or is_element then return 4 end
  local kind = 1
  for index, element in pairs(reply) do
    kind = type(index) == 'number' and math.max(kind, kind_of(element, true)) or 4
    if kind == 4 then break end
  end
  return kind
end
local function as_array(words)
  local strings = {}
  for index, text in ipairs(words) do strings[index] = '$' .. #text .. '\r\n' .. text .. '\r\n' end
  return '*' .. #words .. '\r\n' .. table.concat(strings)
end
-- Notes a write, its keys and the kind of its reply. weft writes back only keys that these notes name. Values are cut, and the like of an
-- earlier write is left out.
local noted = {}
local function note(name, args, n, written)
  return n, written[1] and function(reply)
    local kind, keys = kinds[kind_of(reply)], as_array(written)
    local like = name .. n .. kind .. keys
    if noted[like] then return end
    noted[like] = true
    local words = {}
    for index = 1, n do words[index] = clients[args[index]] or sub(args[index], 1, 24) end
    tell('write', kind .. '\r\n', keys .. as_array(words))
  end
end
local function take_back() end

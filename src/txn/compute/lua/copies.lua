-- For a script that runs on copies of its keys, at another place than the keys. What the script writes counts only when weft has read it
-- from the copies. KEYS holds the names of the copies. ARGV holds weft's argument, the client's names of the keys, the views and the
-- client's arguments. The views come as their number, then for each its name, its length and its elements. A key that the script has not
-- declared counts as absent, and a view that was not passed counts as empty. The script notes both. weft then discards the result of the
-- run, and runs the script again with them.
local copies, clients, prefix, stays, shift = {}, {}, base .. 'c:' .. token .. ':', false, count + 2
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
local function known_as(name)
  -- Stop a loop that waits for a key to appear: it would never end.
  if guesses > 0 then calls = calls + 1 end
  if calls > 10000 + 10 * guesses then return end
  if copies[name] then return copies[name] end
  if guesses >= limit or is_internal(name) then return end
  guesses = guesses + 1
  real.call('RPUSH', notes, 'key', name, '')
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
    real.call('RPUSH', notes, 'view', name, '')
    view = {}
    views[name] = view
  end
  local found, now = {}, real.call('KEYS', prefix .. pattern)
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
-- Notes a write and the kind of its reply, from which weft tells whether it has touched its keys. Values are cut, and the like of an
-- earlier write is left out.
local noted = {}
local function note(name, args, n, written)
  return n, written[1] and name ~= 'del' and name ~= 'unlink' and function(reply)
    local kind = type(reply) == 'number' and (reply > 0 and ':1' or ':0') or reply and '+' or '_'
    local like = name .. n .. kind .. table.concat(written, ' ')
    if noted[like] then return end
    noted[like] = true
    local words = {}
    for index = 1, n do
      local value = clients[args[index]] or sub(args[index], 1, 24)
      words[index] = '$' .. #value .. '\r\n' .. value .. '\r\n'
    end
    real.call('RPUSH', notes, 'write', kind .. '\r\n', '*' .. n .. '\r\n' .. table.concat(words))
  end
end
local function take_back() end

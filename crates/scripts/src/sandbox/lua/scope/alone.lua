-- For a script on the only server of a deployment. It may do whatever a server allows, but it neither sees nor uses weft's internal keys.
-- ARGV holds weft's argument, then the client's.
local clients, prefix, stays, shift = {}, '', true, 1
free = true
local function known_as(name) return not is_internal(name) and name end
local function may_look_by(args, index)
  if sub(args[index], 1, 1) ~= '*' then return known_as(args[index]) end
  -- With an element filled in, the pattern might name an internal key.
  local kind = real.call('TYPE', args[2]).ok
  local elements = kind == 'list' and real.call('LRANGE', args[2], 0, -1) or kind == 'set' and real.call('SMEMBERS', args[2])
    or kind == 'zset' and real.call('ZRANGE', args[2], 0, -1) or {}
  for _, element in ipairs(elements) do
    if is_internal(element .. sub(args[index], 2)) then return end
  end
  return true
end
local function survey(command, args, n)
  local reply = real.pcall(unpack(args, 1, n))
  if type(reply) == 'table' and reply.err then return reply end
  if command == 'dbsize' then return reply - #real.call('KEYS', '_' .. '_weft:*') end
  if command == 'randomkey' then
    for _ = 1, 100 do
      if not reply or not is_internal(reply) then return reply or false end
      reply = real.call('RANDOMKEY')
    end
    return false
  end
  local names, own = command == 'keys' and reply or reply[2], {}
  for index = 1, #names do
    if not is_internal(names[index]) then own[#own + 1] = names[index] end
  end
  return command == 'keys' and own or { reply[1], own }
end
local function refusal(name) return format([[@own@]], name) end
local function note(command, args, n) return n end
local function take_back() end
local function perform(_, args, n) return real.pcall(unpack(args, 1, n)) end

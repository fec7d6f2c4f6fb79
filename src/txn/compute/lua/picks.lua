-- Repeats the random choices of the run before, as far as they are still possible. A script that names keys after them would otherwise
-- find other keys in each run. Each choice is noted, packed, with the command that made it.
local earlier, choices = views.picks, 0
local tests = { spop = 'SISMEMBER', srandmember = 'SISMEMBER', hrandfield = 'HGET', zrandmember = 'ZSCORE' }
math.randomseed(seed)

-- Whether `key` still has all of `chosen`, which are elements, or elements and their values if `every` is 2.
local function has_all(test, key, chosen, every)
  for index = 1, #chosen, every do
    local found = real.call(test, key, chosen[index])
    if not found or found == 0 or every == 2 and found ~= chosen[index + 1] then return false end
  end
  return true
end

local function pick(args, n)
  local name = type(args[1]) == 'string' and lower(args[1])
  local is_plain = tests[name] and resp == 2 and n > 1 and (name ~= 'spop' or n == 2 or n == 3 and find(option(args, 3), '^%d+$'))
  if not is_plain then return real.pcall(unpack(args, 1, n)) end
  local reply = real.pcall(name == 'spop' and 'SRANDMEMBER' or name, unpack(args, 2, n))
  if not reply or type(reply) == 'table' and reply.err then return reply end
  choices = choices + 1
  local chosen, call = n == 2 and { reply } or reply, name .. ' ' .. option(args, 3) .. ' ' .. n .. ' ' .. clients[args[2]]
  local before = earlier[2 * choices - 1] == call and cmsgpack.unpack(earlier[2 * choices])
  if before and #before == #chosen and has_all(tests[name], args[2], before, n == 4 and 2 or 1) then chosen = before end
  tell('pick', call, cmsgpack.pack(chosen))
  for index = 1, name == 'spop' and #chosen or 0 do real.call('SREM', args[2], chosen[index]) end
  return n == 2 and chosen[1] or chosen
end

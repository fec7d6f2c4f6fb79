-- Runs clients' commands. Each has a kind: '.' plain, 's' and 'h' answer a wide integer, 'n' should run natively.
local rights = require('rights')
local commands = {}

commands.NATIVE = 'n'

-- Lua's numbers are doubles, so integers of this size may have lost digits.
commands.INEXACT = 2 ^ 53

-- Runs the command args[first..last], and returns its reply. An error is a reply like any other.
function commands.run(kind, args, first, last, proto)
  -- nil, which is a null in RESP3, would end the array of replies.
  if kind == commands.NATIVE then
    return commands.run_native(args, first, last, proto) or false
  end
  local reply = redis.pcall(unpack(args, first, last)) or false
  if kind == '.' or type(reply) ~= 'number' then return reply end
  if reply < commands.INEXACT and reply > -commands.INEXACT then return reply end
  return commands.exact(reply, kind, args[first + 1], args[first + 2])
end

-- Reads the digits of an inexact integer `reply` again, as a string.
function commands.exact(reply, kind, key, field)
  if kind == 's' then return redis.pcall('GET', key) or reply end
  if kind == 'h' then return redis.pcall('HGET', key, field) or reply end
  return reply
end

-- Runs `count` commands that begin at args[at], each as the number of its words, its kind, and its words. Appends their replies to
-- `replies`, and returns the position behind them. If the server would refuse one, it runs none, and returns nil and the error.
function commands.run_all(args, at, count, proto, replies)
  local denial, run, behind = rights.denial, commands.run, at
  for _ = 1, count do
    local first = behind + 2
    behind = first + args[behind]
    local refusal = denial(args, first, behind - 1)
    if not refusal and args[first - 1] == commands.NATIVE then
      refusal = rights.stand_in_denial(args, first)
    end
    if refusal then return nil, refusal end
  end
  for i = #replies + 1, #replies + count do
    behind = at + 2 + args[at]
    replies[i], at = run(args[at + 1], args, at + 2, behind - 1, proto), behind
  end
  return at
end

-- Runs the links of a chain by run_all. `links` has two entries for each: the number of its commands, and whether it writes.
-- It stops at a link that the server would refuse, and when the replies have 256 KiB. It withholds the replies of a link that only reads
-- if they raise the total above 1 MiB. In these cases it sets `replies.is_cut`, by which the guard ends the chain.
-- Returns the error if the first link is refused.
function commands.run_links(args, at, links, proto, replies)
  local bytes = 0
  for link = 1, #links, 2 do
    local before, refusal = #replies, nil
    if bytes < 262144 then
      at, refusal = commands.run_all(args, at, links[link], proto, replies)
    end
    for i = before + 1, #replies do
      local reply = replies[i]
      bytes = bytes + #(type(reply) == 'string' and reply or cmsgpack.pack(reply))
    end
    if bytes > 1048576 and not links[link + 1] then
      for i = #replies, before + 1, -1 do replies[i] = nil end
    end
    if #replies == before then
      replies.is_cut = true
      return before == 0 and refusal
    end
  end
end

-- Whether `reply` is or contains an integer that may have lost digits.
function commands.has_inexact(reply)
  if type(reply) == 'number' then return reply >= commands.INEXACT or reply <= -commands.INEXACT end
  if type(reply) ~= 'table' or reply.double then return false end
  for _, element in pairs(reply) do
    if commands.has_inexact(element) then return true end
  end
  return false
end

-- Commands that should run natively ('n') run here only when a full memory or a condition allows no other way in one step.
function commands.run_native(args, first, last, proto)
  -- In RESP3 Lua would lose the nulls, the order or some digits of these commands' replies. native_reply.rs restores their types.
  local in_resp2 = ' bitfield geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro geosearch hgetall hgetdel'
    .. ' hgetex hmget lcs mget sdiff sinter smembers sort sort_ro sunion xinfo xpending xread xreadgroup zmscore '
  -- Deletes more keys, or elements of one key, than Lua can pass on at once.
  local function delete_many(name)
    local sum, fixed = 0, (name == 'del' or name == 'unlink') and first or first + 1
    for from = fixed + 1, last, 4000 do
      local part = { unpack(args, first, fixed) }
      for at = from, math.min(from + 3999, last) do part[#part + 1] = args[at] end
      local reply = redis.pcall(unpack(part))
      if type(reply) ~= 'number' then return reply end
      sum = sum + reply
    end
    return sum
  end
  -- Redis 7.0 lets a script call BLMPOP and BZMPOP, but no other blocking pop. None of them waits in a transaction.
  local function pop(stand_in, side)
    local words = { stand_in, args[last], last - first - 1, unpack(args, first + 1, last - 1) }
    words[#words + 1] = side
    local reply = redis.pcall(unpack(words))
    if type(reply) ~= 'table' or reply.err then return reply end
    return { reply[1], unpack(stand_in == 'BZMPOP' and reply[2][1] or reply[2]) }
  end
  local function move(plain)
    -- A pop of the wrong type takes nothing, and has the server check the time-out.
    local is_list = redis.call('TYPE', args[first + 1]).ok == 'list'
    local probe = redis.pcall(is_list and 'BZMPOP' or 'BLMPOP', args[last], 1, args[first + 1], is_list and 'MIN' or 'LEFT')
    if type(probe) == 'table' and string.find(probe.err, 'timeout', 1, true) then return probe end
    return redis.pcall(plain, unpack(args, first + 1, last - 1))
  end
  local name = string.lower(args[first])
  if last - first >= 7900 then return delete_many(name) end
  if redis.REDIS_VERSION_NUM < 0x070200 then
    if name == 'blpop' or name == 'brpop' then return pop('BLMPOP', name == 'blpop' and 'LEFT' or 'RIGHT') end
    if name == 'bzpopmin' or name == 'bzpopmax' then return pop('BZMPOP', string.sub(name, 6)) end
    if name == 'blmove' or name == 'brpoplpush' then return move(string.sub(name, 2)) end
  end
  -- In a transaction BLOCK does nothing, and Redis 7.0 refuses it in a script.
  if name == 'xread' or name == 'xreadgroup' then
    local at, values = 2, { count = 1, group = 2 }
    args = { unpack(args, first, last) }
    while at < #args and string.lower(args[at]) ~= 'streams' do
      local time = string.lower(args[at]) == 'block' and args[at + 1]
      if time and (time == '0' or #time < 19 and string.find(time, '^[1-9]%d*$')) then
        table.remove(args, at)
        table.remove(args, at)
      else
        at = at + 1 + (values[string.lower(args[at])] or 0)
      end
    end
    first, last = 1, #args
  end
  local is_resp3 = proto == '3' and not string.find(in_resp2, ' ' .. name .. ' ', 1, true)
  if not is_resp3 then redis.setresp(2) end
  local reply = redis.pcall(unpack(args, first, last))
  if proto == '3' then redis.setresp(3) end
  -- A boolean would reach the client as an integer or a null.
  if commands.has_inexact(reply) or is_resp3 and type(reply) == 'boolean' then
    return { err = 'ERR the command has run, but weft cannot read its reply exactly while the shard is full' }
  end
  return reply
end

return commands

-- Commands that should run natively ('n') run here only when a full memory allows no other way.
-- Its helpers stand inside it, because Lua makes each outer function anew at each call of the script.
local function run_native(args, first, last, proto)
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
  if string.find(in_resp2, ' ' .. name .. ' ', 1, true) then redis.setresp(2) end
  local reply = redis.pcall(unpack(args, first, last))
  if proto == '3' then redis.setresp(3) end
  return reply
end

-- Runs one command, args[first..last], and returns its reply; an error is a reply like any other.
--
-- Lua numbers are doubles. So from 2^53 on, the digits of an integer are read again, as `kind` says ('s': a string, 'h': a hash field), and
-- returned as a string. nil, which is a null in RESP3, would end the array that holds the reply.
local function run(kind, args, first, last, proto)
  local reply
  if kind == 'n' then reply = run_native(args, first, last, proto) else reply = redis.pcall(unpack(args, first, last)) end
  if (kind == 's' or kind == 'h') and type(reply) == 'number' and math.abs(reply) >= 2 ^ 53 then
    if kind == 's' then
      reply = redis.call('GET', args[first + 1])
    else
      reply = redis.call('HGET', args[first + 1], args[first + 2])
    end
  end
  if reply == nil then return false end
  return reply
end

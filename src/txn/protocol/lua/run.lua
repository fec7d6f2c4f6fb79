-- Commands that should run natively ('n') run here only when a full memory allows no other way.
-- Its helper stands inside it, because Lua makes each outer function anew at each call of the script.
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
  local name = string.lower(args[first])
  if last - first >= 7900 then return delete_many(name) end
  -- In a transaction BLOCK does nothing, and Redis 7.0 refuses it in a script.
  if name == 'xread' or name == 'xreadgroup' then
    local at, values = 2, { count = 1, group = 2 }
    args = { unpack(args, first, last) }
    while at < #args and string.lower(args[at]) ~= 'streams' do
      if string.lower(args[at]) == 'block' and string.find(args[at + 1], '^%d+$') then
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

-- Commands that should run natively ('n') run here only when a full memory allows no other way.
-- Its helpers stand inside it, because Lua makes each outer function anew at each call of the script.
local function run_native(args, first, last, proto)
  -- In RESP3 a null would end the array in their reply that contains it. So commands that answer nulls run in RESP2, and their other
  -- RESP3 types are restored.
  local with_nulls = ' bitfield geohash geopos hgetdel hgetex hmget mget sort sort_ro xpending xread xreadgroup zmscore '
  local function doubles(value)
    if type(value) == 'string' then return { double = tonumber(value) } end
    for i, item in ipairs(type(value) == 'table' and value or {}) do value[i] = doubles(item) end
    return value
  end
  local function run_in_resp2(name)
    redis.setresp(2)
    local reply, streams = redis.pcall(unpack(args, first, last)), {}
    redis.setresp(3)
    if type(reply) ~= 'table' or reply.err then return reply end
    if name == 'zmscore' or name == 'geopos' then return doubles(reply) end
    if string.sub(name, 1, 5) ~= 'xread' then return reply end
    for _, stream in ipairs(reply) do streams[stream[1]] = stream[2] end
    return { map = streams }
  end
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
  if proto == '3' and string.find(with_nulls, ' ' .. name .. ' ', 1, true) then return run_in_resp2(name) end
  return redis.pcall(unpack(args, first, last))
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

-- Fills one server. With two numbers it writes the small keys of that range. Without any it writes the large keys and the groups.
-- Returns the number of new keys.

local call = redis.call
local DAY_S, LARGE_ITEMS, GROUPS = 86400, 20000, 100

local function small(number)
  local key, kind, row = 'data:' .. number, number % 6, math.floor(number / 6)
  local value, is_rare = 'value-' .. number, row % 100 == 1
  if kind == 0 and is_rare then call('PFADD', key, value, 'b', 'c')
  elseif kind == 0 then call('SET', key, value)
  elseif kind == 1 then call('HSET', key, 'name', value, 'number', number, 'state', 'new')
  elseif kind == 2 then call('RPUSH', key, value, number, 'c')
  elseif kind == 3 then call('SADD', key, row % 2 == 0 and value or number, -1, -2)
  elseif kind == 4 and is_rare then call('GEOADD', key, number % 180, number % 80, value, 13.4, 52.5, 'b')
  elseif kind == 4 then call('ZADD', key, number, value, 0.1, 'b', -3, 'c')
  else
    call('XADD', key, '*', 'name', value)
    call('XADD', key, '*', 'name', 'b')
  end
  -- No key expires during a run, so their number is known.
  if row % 5 == 0 then call('EXPIRE', key, DAY_S + number % DAY_S) end
end

local function large()
  for item = 1, LARGE_ITEMS do
    local value = redis.sha1hex(item)
    call('APPEND', 'large:string', value)
    call('HSET', 'large:hash', item, value)
    call('RPUSH', 'large:list', value)
    call('SADD', 'large:set', value)
    call('ZADD', 'large:zset', item, value)
    call('XADD', 'large:stream', '*', 'name', value)
  end
  return 6
end

local function grouped(key)
  for item = 1, 20 do call('XADD', key, '*', 'item', item) end
  call('XGROUP', 'CREATE', key, 'readers', 0)
  for reader = 1, 2 do call('XREADGROUP', 'GROUP', 'readers', 'reader-' .. reader, 'COUNT', 5, 'STREAMS', key, '>') end
end

if #ARGV == 2 then
  for number = tonumber(ARGV[1]), ARGV[2] - 1 do small(number) end
  return ARGV[2] - ARGV[1]
end
for number = 1, GROUPS do grouped('grouped:' .. number) end
return GROUPS + large()

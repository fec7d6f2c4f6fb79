-- Takes the locks of tid, and writes the pairs of `set` with them. prepare, hold and reapply share these KEYS and ARGV.
local function take(set, count, exclusive, now)
  local tid, deadline, first = ARGV[1], string.format('%d', now + ARGV[3]), #set - 3
  local owner = tid .. ' ' .. deadline
  for i = 2, 1 + exclusive do set[first + 2 * i], set[first + 1 + 2 * i] = KEYS[i], owner end
  many('MSET', set, 1, #set)
  -- Watches of the gate must notice this, even if tid has been left in it.
  if redis.call('SADD', KEYS[#KEYS], tid) == 0 then
    redis.call('SREM', KEYS[#KEYS], tid)
    redis.call('SADD', KEYS[#KEYS], tid)
  end
  for i = 2 + count + exclusive, 1 + 2 * count do redis.call('HSET', KEYS[i], tid, deadline) end
  if not is_frequent then return end
  for i = 1, #set, 2 do make_frequent(set[i]) end
  for i = 2 + count + exclusive, 1 + 2 * count do make_frequent(KEYS[i]) end
  make_frequent(KEYS[#KEYS])
end

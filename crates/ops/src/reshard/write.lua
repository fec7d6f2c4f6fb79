-- Writes copies of keys, and lists them in the inventory. A key without commands loses its copy, also when memory is full. Stops at a
-- client's key that is no copy, and answers its name. ARGV: the attempt, the database, the source. Then each key's name and the number of its
-- commands, each of which has the number of its words before it.
redis.call('SELECT', ARGV[2])
local at = 4
while at <= #ARGV do
  local key, entry, commands = ARGV[at], ARGV[3] .. ' ' .. ARGV[at], tonumber(ARGV[at + 1])
  if redis.call('EXISTS', key) == 1 and redis.call('SISMEMBER', '__weft:o', entry) == 0 and string.sub(key, 1, 7) ~= '__weft:' then
    return key
  end
  if commands == 0 then redis.call('UNLINK', key) end
  -- The entry comes first, because a command may fail when a part of the copy exists.
  redis.call(commands == 0 and 'SREM' or 'SADD', '__weft:o', entry)
  at = at + 2
  for _ = 1, commands do
    redis.call(unpack(ARGV, at + 1, at + ARGV[at]))
    at = at + 1 + ARGV[at]
  end
end

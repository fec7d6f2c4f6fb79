-- Writes copies of keys, and lists them in the inventory. An empty value deletes its copy, also when memory is full. Stops at a client's key
-- that is no copy, and answers its name. ARGV: the attempt, the database, the source, then each key's name, time of expiry and value.
redis.call('SELECT', ARGV[2])
for i = 4, #ARGV, 3 do
  local key, entry = ARGV[i], ARGV[3] .. ' ' .. ARGV[i]
  if redis.call('EXISTS', key) == 1 and redis.call('SISMEMBER', '__weft:o', entry) == 0 and string.sub(key, 1, 7) ~= '__weft:' then
    return key
  elseif ARGV[i + 2] == '' then
    redis.call('UNLINK', key)
    redis.call('SREM', '__weft:o', entry)
  else
    redis.call('RESTORE', key, ARGV[i + 1], ARGV[i + 2], 'REPLACE', 'ABSTTL')
    redis.call('SADD', '__weft:o', entry)
  end
end

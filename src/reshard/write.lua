-- Writes copies of keys, if the shard's layout still names this attempt. An empty value deletes its key, also when memory is full.
-- ARGV: the attempt, the database, then the name, the time of expiry and the value of each key.
if string.match(redis.call('GETRANGE', '__weft:m', 0, 63), '^1 %d+ (%d+) ') ~= ARGV[1] then
  return { err = 'TRYAGAIN the layout has changed meanwhile' }
end
redis.call('SELECT', ARGV[2])
for i = 3, #ARGV, 3 do
  if ARGV[i + 2] == '' then
    redis.call('UNLINK', ARGV[i])
  else
    redis.call('RESTORE', ARGV[i], ARGV[i + 1], ARGV[i + 2], 'REPLACE', 'ABSTTL')
  end
end

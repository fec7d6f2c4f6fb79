-- Deletes keys, and their entries if this shard's inventory has them. ARGV: the attempt, the database, the keys' source, their names.
redis.call('SELECT', ARGV[2])
for i = 4, #ARGV do
  redis.call('UNLINK', ARGV[i])
  redis.call('SREM', '__weft:o', ARGV[3] .. ' ' .. ARGV[i])
end

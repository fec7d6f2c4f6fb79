-- Answers whether the shard has an inventory. ARGV: the attempt, then 'find', 'close' to delete it, or 'open' to begin an empty one.
local found = 0
for db in string.gmatch('db0:' .. redis.call('INFO', 'keyspace'), 'db(%d+):') do
  redis.call('SELECT', db)
  found = found + redis.call(ARGV[2] == 'find' and 'EXISTS' or 'UNLINK', '__weft:o')
  if ARGV[2] == 'open' then redis.call('SADD', '__weft:o', '1') end
end
return math.min(found, 1)

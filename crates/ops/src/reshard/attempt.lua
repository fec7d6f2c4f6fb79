-- Begins each script that changes a shard: it runs only if the shard's layout still names the attempt ARGV[1].
if string.match(redis.call('GETRANGE', '__weft:m', 0, 63), '^[13] %d+ (%d+) ') ~= ARGV[1] then
  return { err = 'TRYAGAIN the layout has changed meanwhile' }
end

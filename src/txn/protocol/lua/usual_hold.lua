-- The usual hold: one exclusive key, and nothing in the way. It stands first for the same reason as the usual prepare.
if ARGV[4] == 'x' and not ARGV[5] then
  local call, keys, args = redis.call, KEYS, ARGV
  local prefix = string.sub(keys[5], 1, -2)
  if call('EXISTS', prefix .. 'x:' .. prefix, keys[1], keys[2], keys[3]) == 0 then
    local time = call('TIME')
    local now = time[1] * 1000 + time[2] / 1000
    if math.abs(now - args[2]) <= 300000 and call('SADD', keys[5], args[1]) == 1 then
      call('SET', keys[2], string.format('%s %d', args[1], now + args[3]))
      redis.pcall('HSET', prefix .. 'h', args[1], cmsgpack.pack({ keys[2] }))
      return { 'held' }
    end
  end
end

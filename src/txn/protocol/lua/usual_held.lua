-- The same for one exclusive key that tid holds. The gate names tid already, so no connection relies on a watch of it.
if ARGV[4] == 'x' and ARGV[6] then
  local call, keys, args = redis.call, KEYS, ARGV
  local tid = args[1]
  if string.match(call('GET', keys[2]) or '', '^%S+') == tid and call('EXISTS', keys[1]) == 0 and call('SISMEMBER', keys[5], tid) == 1 then
    local time = call('TIME')
    local now = time[1] .. string.sub('00000' .. time[2], -6, -4)
    if math.abs(now - args[2]) <= 300000 then
      call('MSET', keys[1], '2p' .. now .. args[5], keys[2], string.format('%s %d', tid, now + args[3]))
      redis.pcall('HDEL', string.sub(keys[5], 1, -2) .. 'h', tid)
      return { 'prepared' }
    end
  end
end

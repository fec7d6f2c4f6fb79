-- The usual prepare: one exclusive key that tid does not hold yet, and nothing in the way. It stands first, because Lua makes each function
-- below anew at each call. In any other case it writes nothing, and the rest of the script decides.
if ARGV[4] == 'x' and (ARGV[6] or 'w') == 'w' then
  local call, keys, args = redis.call, KEYS, ARGV
  local tid, gate = args[1], keys[5]
  local prefix = string.sub(gate, 1, -2)
  if call('EXISTS', prefix .. 'x:' .. prefix, keys[1], keys[2], keys[3]) == 0 then
    local time = call('TIME')
    local now = time[1] .. string.sub('00000' .. time[2], -6, -4)
    if math.abs(now - args[2]) <= 300000 then
      call('MSET', keys[1], '2p' .. now .. args[5], keys[2], string.format('%s %d', tid, now + args[3]))
      -- As in `take.lua`.
      if call('SADD', gate, tid) == 0 then
        call('SREM', gate, tid)
        call('SADD', gate, tid)
      end
      return { 'prepared' }
    end
  end
end

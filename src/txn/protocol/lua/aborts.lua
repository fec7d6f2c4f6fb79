-- weft aborts 2
-- abort for many participants of one node. It answers 1 for each participant that was prepared and is gone now. It changes nothing and
-- answers 0 at any other; abort itself then tells its state. It declares no keys, because the participants are different slots.
-- ARGV: tid. Then for each participant: the prefix of weft's names, the number of keys, the number of exclusive ones, and the keys,
-- exclusive ones first.
local tid, answers, at = ARGV[1], {}, 2
while at <= #ARGV do
  local prefix, count, exclusive, answer = ARGV[at], tonumber(ARGV[at + 1]), tonumber(ARGV[at + 2]), 0
  at = at + 2
  local record = prefix .. 't:' .. tid
  if redis.pcall('GETRANGE', record, 0, 1) == '2p' then
    -- The first key never exists, for the same reason as in `commits.lua`.
    local gone = { 'DEL', prefix .. '-', record }
    for i = 1, exclusive do gone[3 + i] = prefix .. 'x:' .. ARGV[at + i] end
    if type(redis.pcall(unpack(gone))) == 'number' then
      for i = exclusive + 1, count do redis.call('HDEL', prefix .. 's:' .. ARGV[at + i], tid) end
      redis.call('SREM', prefix .. 'g', tid)
      answer = 1
    end
  end
  answers[#answers + 1], at = answer, at + count + 1
end
return answers

-- weft holds 2
-- hold for many participants of one node. It answers 1 for each participant whose locks it has taken. It stops at the first one where
-- anything stands in the way, and changes nothing there; hold itself then finds the reason. ARGV: as in `claims.lua`.
local answers, at, last = {}, 7, #args
while at <= last do
  local prefix, count, exclusive = args[at - 2], number[args[at - 1]], number[args[at]]
  if not name(prefix, at, count, exclusive) or try('EXISTS', unpack(look, 1, 2 + count + exclusive)) ~= 0 then break end
  local taken = { unpack(look, 3, 2 + exclusive) }
  if exclusive > 0 then call('MSET', unpack(set, 1, 2 * exclusive)) end
  call('SADD', prefix .. 'g', tid)
  for i = exclusive + 1, count do
    taken[i] = prefix .. 's:' .. args[at + i]
    call('HSET', taken[i], tid, deadline)
  end
  try('HSET', prefix .. 'h', tid, cmsgpack.pack(taken))
  answers[#answers + 1], at = 1, at + count + 3
end
return answers

-- weft holds 2
-- hold for many participants of one node. It answers 1 for each participant whose locks it has taken. It stops at the first one where
-- anything stands in the way, and changes nothing there; hold itself then finds the reason. ARGV: as in `claims.lua`.
local answers, at, last = {}, 7, #args
if not may_claim(last, 3) then return answers end
while at <= last do
  local prefix, count, exclusive = args[at - 2], number[args[at - 1]], number[args[at]]
  local gate, taken = prefix .. 'g', {}
  if not is_free(prefix, gate, at, count, exclusive, prefix .. record) then break end
  if exclusive > 0 then call('MSET', locks(prefix, at, exclusive)) end
  call('SADD', gate, tid)
  for i = 1, exclusive do taken[i] = set[2 * i - 1] end
  for i = exclusive + 1, count do
    taken[i] = prefix .. 's:' .. args[at + i]
    call('HSET', taken[i], tid, deadline)
  end
  try('HSET', prefix .. 'h', tid, cmsgpack.pack(taken))
  answers[#answers + 1], at = 1, at + count + 3
end
return answers

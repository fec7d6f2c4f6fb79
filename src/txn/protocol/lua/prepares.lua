-- weft prepares 2
-- prepare for many participants of one node. It answers 1 for each participant that it has prepared. If anything stands in the way at
-- one, it changes nothing there and answers 0; prepare itself then finds the reason. A missing answer counts as 0.
-- ARGV: as in `claims.lua`, and behind each participant's keys the record's text after the time. The fourth is 'ordered' to stop at the first
-- participant where anything stands in the way, or 'held' if tid must have all locks already. The last is 'sets' if all commands are SETs
-- or MSETs: `may_claim` has asked for these.
local function is_owned(prefix, at, count, exclusive)
  for i = 1, exclusive do look[i] = prefix .. 'x:' .. args[at + i] end
  local found = try('MGET', prefix .. record, unpack(look, 1, exclusive))
  if found[1] ~= false then return false end
  for i = 2, 1 + exclusive do
    if string.match(found[i] or '', '^%S+') ~= tid then return false end
  end
  for i = exclusive + 1, count do
    if try('HEXISTS', prefix .. 's:' .. args[at + i], tid) ~= 1 then return false end
  end
  return try('SISMEMBER', prefix .. 'g', tid) == 1
end

local head, is_held, answers, at, last = '2p' .. string.format('%d', now), args[4] == 'held', {}, 7, #args - 1
local are_sets = args[#args] == 'sets'
if not may_claim(last, 4) then return answers end
while at <= last do
  local prefix, count, exclusive, answer = args[at - 2], number[args[at - 1]], number[args[at]], 0
  local gate, own, text = prefix .. 'g', prefix .. record, args[at + count + 1]
  local may_lock = is_held and is_owned(prefix, at, count, exclusive) or not is_held and is_free(prefix, gate, at, count, exclusive, own)
  if may_lock and (are_sets or not staged_denial(text)) then
    call('MSET', own, head .. text, locks(prefix, at, exclusive))
    if is_held then try('HDEL', prefix .. 'h', tid) else call('SADD', gate, tid) end
    for i = exclusive + 1, count do call('HSET', prefix .. 's:' .. args[at + i], tid, deadline) end
    answer = 1
  end
  if answer == 0 and args[4] == 'ordered' then return answers end
  answers[#answers + 1], at = answer, at + count + 4
end
return answers

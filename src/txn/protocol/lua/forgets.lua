-- weft forgets 2
-- forget for many participants of one node: deletes each record that is committed, and answers how many. It declares no keys, because the
-- participants are different slots. It leaves the records of slots that are elsewhere.
-- ARGV: for each record the prefix of weft's names there, and the transaction.
local args, try, count = ARGV, redis.pcall, 0
for i = 1, #args, 2 do
  local prefix, tid = args[i], args[i + 1]
  local record = prefix .. 't:' .. tid
  local head = try('GETRANGE', record, '0', '1')
  if head == '2c' then count = count + redis.call('DEL', record) end
  if head == '2c' or head == '' then try('SREM', prefix .. 'r', tid) end
end
return count

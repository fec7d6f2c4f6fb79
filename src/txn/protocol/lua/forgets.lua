-- weft forgets 2
-- forget for many participants of one node: deletes each record that is committed. It declares no keys, because the participants are
-- different slots. It leaves the records of slots that are elsewhere, and answers how many those are.
-- ARGV: for each record the prefix of weft's names there, and the transaction.
local args, try, elsewhere = ARGV, redis.pcall, 0
for i = 1, #args, 2 do
  local prefix, tid = args[i], args[i + 1]
  local record = prefix .. 't:' .. tid
  local head = try('GETRANGE', record, '0', '1')
  if type(head) == 'table' then elsewhere = elsewhere + 1 end
  if head == '2c' then redis.call('DEL', record) end
  if head == '2c' or head == '' then try('SREM', prefix .. 'r', tid) end
end
return elsewhere

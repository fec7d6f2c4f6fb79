-- Deletes committed records in many slots. It leaves those that it cannot read, as in a slot that is elsewhere, and answers their number.
-- ARGV: for each record the prefix of weft's names in its slot, and tid.
local record = require('record')

local args, state_at, left = ARGV, record.state_at, 0
for i = 1, #args, 2 do
  local prefix, tid = args[i], args[i + 1]
  local key = prefix .. 't:' .. tid
  local state = state_at(key)
  if state == 'committed' then redis.call('DEL', key) end
  if state == 'committed' or state == 'gone' then redis.pcall('SREM', prefix .. 'r', tid) end
  if not state then left = left + 1 end
end
return left

-- Deletes committed records in many slots. It leaves those that it cannot read, as in a slot that is elsewhere, and answers their number.
-- ARGV: 1 if the server has just shown the history in which it has committed them all. Then for each record the prefix of weft's names in
-- its slot, and tid.
local record = require('record')

local args, try, is_vouched, left = ARGV, redis.pcall, ARGV[1] == '1', 0
for i = 2, #args, 2 do
  local prefix, tid = args[i], args[i + 1]
  local key, ledger = prefix .. 't:' .. tid, prefix .. 'r'
  -- A failover may have come since. A record that it has taken back to prepared is not in the ledger.
  if not (is_vouched and try('SREM', ledger, tid) == 1 and try('DEL', key) == 1) then
    local state = record.state_at(key)
    if state == 'committed' then redis.call('DEL', key) end
    if state == 'committed' or state == 'gone' then try('SREM', ledger, tid) end
    if not state then left = left + 1 end
  end
end
return left

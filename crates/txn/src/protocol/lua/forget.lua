-- Deletes those of the records that have a certain state, and at least a certain age in milliseconds. Answers their number. It also removes
-- missing records from the ledger, which is not declared.
-- KEYS: the records, the prefix of weft's names. ARGV: the state, the age.
-- No key has the prefix as its name. So the server refuses the call while the slot moves key by key, and the ledger may be elsewhere.
local clock, record = require('clock'), require('record')
local records, prefix, wanted, age = KEYS, KEYS[#KEYS], ARGV[1], ARGV[2]

local due, tids, state_at, time_at = {}, {}, record.state_at, record.time_at
local latest = age ~= '0' and clock.now() - age
for i = 1, #records - 1 do
  local state = state_at(records[i])
  local is_due = state == wanted and (not latest or tonumber(time_at(records[i])) <= latest)
  if is_due then due[#due + 1] = records[i] end
  if is_due or state == 'gone' then tids[#tids + 1] = string.sub(records[i], #prefix + 3) end
end
if #due > 0 then redis.call('DEL', unpack(due)) end
if #tids > 0 then redis.pcall('SREM', prefix .. 'r', unpack(tids)) end
return #due

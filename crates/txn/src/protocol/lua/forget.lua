-- Deletes those of the records that have a certain state, and at least a certain age in milliseconds. Answers their number. It also removes
-- missing records from the ledger, which is not declared. KEYS: the records, the tombstone marker. ARGV: the state, the age.
local clock, record = require('clock'), require('record')
local records, marker, wanted, age = KEYS, KEYS[#KEYS], ARGV[1], ARGV[2]

local prefix, due, tids, state_at, time_at = string.sub(marker, 1, -2), {}, {}, record.state_at, record.time_at
local latest = age ~= '0' and clock.now() - age
for i = 1, #records - 1 do
  local state = state_at(records[i])
  local is_due = state == wanted and (not latest or tonumber(time_at(records[i])) <= latest)
  if is_due then due[#due + 1] = records[i] end
  if is_due or state == 'gone' then tids[#tids + 1] = string.sub(records[i], #prefix + 3) end
end
if #due > 0 then redis.call('DEL', unpack(due)) end
if #tids > 0 then redis.pcall('SREM', prefix .. 'r', unpack(tids)) end
-- Versions up to 0.3.0 may prepare by an MSETNX. That reads no clock, so they watch the marker.
if #due > 0 and wanted == 'aborted' then
  redis.call('SET', marker, '')
  redis.call('DEL', marker)
end
return #due

-- weft forget 2
-- Deletes the given records that have a certain state and at least a certain age in milliseconds. Answers their number. It also removes
-- missing records from the ledger, which is not declared. KEYS: the records, the tombstone marker. ARGV: the state, the age.
local latest, broom, due, gone = clock() - ARGV[2], KEYS[#KEYS], {}, {}
local prefix = string.sub(broom, 1, -2)
for i = 1, #KEYS - 1 do
  local state, head = state_of(KEYS[i])
  local is_due = state == ARGV[1] and tonumber(string.sub(head, 3)) <= latest
  if is_due then due[#due + 1] = KEYS[i] end
  if is_due or state == 'gone' then gone[#gone + 1] = string.sub(KEYS[i], #prefix + 3) end
end
local count = #due > 0 and redis.call('DEL', unpack(due)) or 0
if #gone > 0 then redis.pcall('SREM', prefix .. 'r', unpack(gone)) end
if count > 0 and ARGV[1] == 'aborted' then
  redis.call('SET', broom, '')
  redis.call('DEL', broom)
end
return count

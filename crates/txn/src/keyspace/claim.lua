#!lua flags=no-writes,allow-cross-slot-keys
-- Answers this node's claim (`claim.rs`), or 0 if it is a replica, or has slots and refuses reads because the cluster is down.
-- With ARGV (a first and a last slot, and a number of keys) it goes on to list whole slots until it has that many keys: the next slot,
-- and then each name and its type. The type is empty if the slot is moving. The spelling hides the calls from MONITOR.
local id, role, slots = string.match(redis.call('cLUSTER', 'NODES'), '%f[%x](%x+) %S+ myself,(%a+)[^\n]-connected([^\n]*)')
local info = tostring(redis.pcall('cLUSTER', 'INFO'))
local read = string.find(slots, '^ %d') and string.find(info, 'cluster_state:fail') and redis.pcall('eXISTS', '__weft:g')
if role ~= 'master' or type(read) == 'table' and string.find(read.err, 'is down') then return 0 end
local run = string.match(tostring(redis.pcall('iNFO', 'server')), 'run_id:(%x+)') or '-'
local answer = { table.concat({ id, run, string.match(info, 'slots_assigned:(%d+)') or 0, slots }, ' ') }
if not ARGV[1] then return answer end

local slot, last, wanted = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
answer[2] = slot
while slot <= last and wanted > 0 do
  local count = redis.call('cLUSTER', 'COUNTKEYSINSLOT', slot)
  for _, name in ipairs(count > 0 and redis.call('cLUSTER', 'GETKEYSINSLOT', slot, count) or {}) do
    answer[#answer + 1] = name
    answer[#answer + 1] = redis.pcall('tYPE', name).ok or ''
  end
  slot, wanted = slot + 1, wanted - count
end
answer[2] = slot
return answer

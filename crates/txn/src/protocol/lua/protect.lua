-- Follows guarded or prepare in the MULTI that consumes a client's watch. Unless that step has happened, tid takes shared locks on the
-- watched keys, and the answer is their x-locks. It travels as a text, so that it also runs where the step's script is missing: keep it short.
-- ARGV[1] and KEYS[1] tell whether the step has happened: EXISTS of prepare's record, or DEL of a key that guarded has left.
-- ARGV[2] has the packed fields below. 'g' is the lock set, and 'h' the list of holds.
local call = redis.pcall
if call(ARGV[1], KEYS[1]) == 1 then return end
local tid, prefix, lease, keys = cmsgpack.unpack(ARGV[2])
local time, found = call('TIME'), {}
-- The server may refuse a command that would release these locks, or any command while the slot moves key by key. Then the client finds no
-- lock, and its watch is lost. No key has the name `prefix`, so these calls change nothing.
local cannot_leave = call('SREM', prefix, tid) ~= 0 and call('SMOVE', prefix, prefix, tid) ~= 0
if cannot_leave or call('HDEL', prefix, tid) ~= 0 or call('GET', prefix) then return found end
for i, key in ipairs(keys) do
  found[i], keys[i] = call('GET', prefix .. 'x:' .. key), prefix .. 's:' .. key
  call('HSET', keys[i], tid, ('%d'):format(time[1] * 1e3 + time[2] / 1e3 + lease))
end
call('SADD', prefix .. 'g', tid)
call('HSET', prefix .. 'h', tid, cmsgpack.pack(keys))
return found

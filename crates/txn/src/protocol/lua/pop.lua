-- Runs the pop of a blocked client, unless it arrives after its deadline, a lock blocks it, or a condition is unmet. `pop.rs` builds the call.
-- KEYS: the lock set; up to number `last_lock`, the locks that must be free; then the client's keys.
-- ARGV: the packed fields below; then the number of the command's words, its kind, and its words.
-- Answers like `guarded.lua`. After the deadline it answers the time, as a string.
local clock, commands, conditions, locks = require('clock'), require('commands'), require('conditions'), require('locks')
local last_lock, proto, due, checks = cmsgpack.unpack(ARGV[1])

local now = clock.now()
if now > due then return string.format('%d', now) end
if last_lock > 1 and redis.call('EXISTS', KEYS[1]) == 1 then
  local conflict = locks.conflict(KEYS, 2, last_lock)
  if conflict then return conflict end
end
if checks then
  local unmet = conditions.first_unmet(checks)
  if unmet then return unmet end
end
if proto == '3' then redis.setresp(3) end
local replies = {}
local _, denial = commands.run_all(ARGV, 2, 1, proto, replies)
-- Only in RESP2 does false become a null for a client of either version.
if proto == '3' then redis.setresp(2) end
return denial or replies

-- Runs commands in one step, unless a transaction's lock blocks them, a condition is unmet, or the server would refuse one.
-- KEYS: the locks that must be free, then the keys of the commands.
-- ARGV: the packed fields below; then for each command the number of its words, its kind, and its words.
-- `command_count` may be the list of links for `commands.run_links`. Then it may run only the first links.
local commands, conditions, locks, rights = require('commands'), require('conditions'), require('locks'), require('rights')
local lock_count, command_count, proto, receipt, checks = cmsgpack.unpack(ARGV[1])

-- If the server has refused the MULTI before this call, the watch has not been checked.
if receipt then
  local denial = rights.check('MULTI')
  if denial then return denial end
end

local replies, conflict = {}, locks.conflict(KEYS, 1, lock_count)
if conflict then return conflict end
if checks then
  local unmet = conditions.first_unmet(checks)
  if unmet and receipt then redis.pcall('SET', receipt, '') end
  if unmet then return unmet end
end
if proto == '3' then redis.setresp(3) end
local _, denial
if type(command_count) == 'table' then
  denial = commands.run_links(ARGV, 2, command_count, proto, replies)
else
  _, denial = commands.run_all(ARGV, 2, command_count, proto, replies)
end
-- Only in RESP2 does false become a null for a client of either version.
if proto == '3' then redis.setresp(2) end
-- Under a watch, `protect.lua` follows and deletes this key.
if receipt and not denial then redis.pcall('SET', receipt, '') end
return denial or replies

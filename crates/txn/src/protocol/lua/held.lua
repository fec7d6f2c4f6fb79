-- Runs chains of plain commands at several participants, where `holder` holds their keys. Answers the replies of the links that have run.
-- It stops where the hold is lost, where a shared lock stands in for a watch, before a link that the server would refuse, and when the
-- replies have 256 KiB.
-- ARGV: the packed fields below, then the packed parameters of `run_chain` for each chain.
local commands, rights = require('commands'), require('rights')
local holder, proto = cmsgpack.unpack(ARGV[1])
-- The linker would define these anew for each link.
local _, _, run_all = commands.run, rights.denial, commands.run_all
local replies, bytes = {}, 0

-- The remaining parameters are `share_count` shared locks, and then the links. A link is the number of its commands, and these as for
-- guarded. Nested lists would take twice as long to unpack.
local function run_chain(lock_set, share_count, ...)
  local args = { ... }
  -- The server refuses this EXISTS if the slot is elsewhere, or moves key by key.
  if redis.pcall('EXISTS', unpack(args, 1, share_count)) ~= 0 or redis.pcall('SISMEMBER', lock_set, holder) ~= 1 then return false end
  local at = share_count + 1
  while args[at] do
    local before = #replies
    at = bytes < 262144 and run_all(args, at + 1, args[at], proto, replies)
    if not at then return false end
    for i = before + 1, #replies do
      local kind = type(replies[i])
      if kind ~= 'number' then bytes = bytes + #(kind == 'string' and replies[i] or cmsgpack.pack(replies[i])) end
    end
  end
  return true
end

if proto == '3' then redis.setresp(3) end
for at = 2, #ARGV do
  if not run_chain(cmsgpack.unpack(ARGV[at])) then break end
end
-- Only in RESP2 does false become a null for a client of either version.
if proto == '3' then redis.setresp(2) end
return replies

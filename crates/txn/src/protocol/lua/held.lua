-- Runs chains of plain commands at several participants, where `holder` holds their keys. Answers the replies of the links that have run.
-- It stops where the hold is lost, where a shared lock stands in for a watch, before a link that the server would refuse, and when the
-- replies have 256 KiB.
-- ARGV: the packed fields below, then the packed parameters of `run_chain` for each chain.
local commands, rights = require('commands'), require('rights')
local holder, proto = cmsgpack.unpack(ARGV[1])
local run, denial = commands.run, rights.denial
local replies, reply_count, bytes = {}, 0, 0

-- Runs the link at args[at], and returns the position behind it. Returns nil and runs nothing if the server would refuse a command.
local function run_link(args, at)
  local count, behind = args[at], at + 1
  for i = 1, count do
    local first = behind + 2
    behind = first + args[behind]
    -- The first command needs this check only if it fails, because nothing has run by then.
    if i > 1 and denial(args, first, behind - 1) then return end
  end
  behind = at + 1
  for i = 1, count do
    local first = behind + 2
    behind = first + args[behind]
    local reply = run(args[first - 1], args, first, behind - 1, proto)
    local kind = type(reply)
    if kind == 'table' then
      if i == 1 and reply.err and denial(args, first, behind - 1) then return end
      bytes = bytes + #cmsgpack.pack(reply)
    elseif kind == 'string' then
      bytes = bytes + #reply
    end
    reply_count = reply_count + 1
    replies[reply_count] = reply
  end
  return behind
end

-- The remaining parameters are `share_count` shared locks, and then the links. A link is the number of its commands, and these as for
-- guarded. Nested lists would take twice as long to unpack.
local function run_chain(lock_set, share_count, ...)
  local args = { ... }
  -- The server refuses this EXISTS if the slot is elsewhere, or moves key by key.
  if redis.pcall('EXISTS', unpack(args, 1, share_count)) ~= 0 or redis.pcall('SISMEMBER', lock_set, holder) ~= 1 then return false end
  local at = share_count + 1
  while args[at] do
    at = bytes < 262144 and run_link(args, at)
    if not at then return false end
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

-- Runs plain commands at the participants of a shared hold, and releases their locks.
-- For each participant it answers how many commands of its links have run, or -1 if not even its SETs have; then 1 if it has released the
-- locks; then the replies. It runs nothing where the hold is lost, or where a shared lock stands in for a watch. It stops before a link
-- that the server would refuse, and when the replies have 256 KiB. It releases locks only where all links have run.
-- ARGV: the packed fields below, then the packed parameters of `run_participant` for each participant.
local commands, rights = require('commands'), require('rights')
local holder, proto = cmsgpack.unpack(ARGV[1])
local try, run, denial = redis.pcall, commands.run, rights.denial
local replies, reply_count, bytes = {}, 0, 0

-- Runs the link at args[at], and returns the position behind it. Returns nil if the server would refuse a command, or if the link only
-- reads and its replies raise the total above 1 MiB. The link has no reply then.
local function run_link(args, at)
  local count, writes, before = args[at], args[at + 1], reply_count
  local behind = at + 2
  for i = 1, count do
    local first = behind + 2
    behind = first + args[behind]
    -- The first command needs this check only if it fails, because nothing has run by then.
    if i > 1 and denial(args, first, behind - 1) then return end
  end
  behind = at + 2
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
  if writes or bytes <= 1048576 then return behind end
  for i = reply_count, before + 1, -1 do replies[i] = nil end
  reply_count = before
end

-- The remaining parameters are these lists, and the numbers are the positions at which they end: names that must not exist, the exclusive
-- and the shared locks to release, and the arguments of an MSET. The links follow. A link is the number of its commands, whether it writes,
-- and the commands as for guarded. Nested lists would take twice as long to unpack. If `is_last`, the holder has no other lock here.
local function run_participant(lock_set, holds, is_last, absent, exclusive, shared, sets, ...)
  local args, head = { ... }, reply_count + 1
  reply_count = head + 1
  replies[head], replies[head + 1] = -1, 0
  -- Whoever takes a lock away removes its owner from the lock set. So a member has all of its locks, and the only member has all locks.
  local members = is_last and try('SRANDMEMBER', lock_set, '2')
  local is_alone = members and members[1] == holder and not members[2]
  -- The server refuses this EXISTS if the slot is elsewhere, or moves key by key. It refuses one MSET as a whole by itself.
  local needs_check = not is_alone or args[sets + 1]
  if needs_check and try('EXISTS', unpack(args, 1, absent)) ~= 0 then return end
  if not is_alone and try('SISMEMBER', lock_set, holder) ~= 1 then return end
  if sets > shared and try('MSET', unpack(args, shared + 1, sets)).err then return end

  local at = sets + 1
  while at and args[at] do at = bytes < 262144 and run_link(args, at) end
  replies[head] = reply_count - head - 1
  if not at then return end

  if is_alone then
    if type(try('DEL', lock_set, holds, unpack(args, absent + 1, shared))) == 'number' then replies[head + 1] = 1 end
    return
  end
  if exclusive > absent and type(try('DEL', unpack(args, absent + 1, exclusive))) ~= 'number' then return end
  for i = exclusive + 1, shared do
    if type(try('HDEL', args[i], holder)) ~= 'number' then return end
  end
  if is_last and (type(try('SREM', lock_set, holder)) ~= 'number' or type(try('HDEL', holds, holder)) ~= 'number') then return end
  replies[head + 1] = 1
end

if proto == '3' then redis.setresp(3) end
for at = 2, #ARGV do run_participant(cmsgpack.unpack(ARGV[at])) end
-- Only in RESP2 does false become a null for a client of either version.
if proto == '3' then redis.setresp(2) end
return replies

-- Takes the flush lock of each participant of this server, so that nothing prepares there any more. Answers as `standing` does, or nothing
-- if another flush has one of them. Sent again, it renews their lease. A flush lock is the x-lock of a key whose name no client can use: the
-- prefix of the internal keys. Only prepare and hold respect it. ARGV: as in `lib/participants.lua`, then tid, lease, and 1 if the answer
-- shall include transactions that hold keys. Otherwise the flush has stopped waiting for these, and the script revokes their holds.
local clock, participants, locks = require('clock'), require('participants'), require('locks')

local now, found, tid, is_refused = clock.now(), {}, ARGV[3], false
local owner = tid .. ' ' .. string.format('%d', now + ARGV[4])
local function is_anothers(flush_lock)
  local value = redis.pcall('GET', flush_lock)
  local other, deadline = string.match(type(value) == 'string' and value or '', '^(%S+) (%d+)$')
  return other ~= nil and other ~= tid and now < tonumber(deadline)
end
-- Flushes that wait for their turn ask again and again. The first flush lock mostly tells, so that they do not slow the one whose turn it is.
participants.each(function(prefix)
  is_refused = is_anothers(prefix .. 'x:' .. prefix)
  return true
end, true)
if is_refused then return false end
-- Look before the flush locks exist: they would be some thousand keys more to look through.
participants.each(function(prefix, db) participants.look(found, prefix, db, ARGV[5] == '1') end)
participants.each(function(prefix)
  local flush_lock = prefix .. 'x:' .. prefix
  if redis.pcall('SET', flush_lock, owner, 'NX') == false then
    is_refused = is_anothers(flush_lock)
    if not is_refused then redis.call('SET', flush_lock, owner) end
  end
  return is_refused
end, true)
if is_refused then return false end
if ARGV[5] ~= '1' then
  participants.each(locks.revoke_holds, true)
end
return found

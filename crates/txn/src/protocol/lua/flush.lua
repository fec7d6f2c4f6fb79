-- Carries out FLUSHDB or FLUSHALL, which releases the flush locks. Answers nothing, and does nothing, unless tid has them and its
-- lease lasts. ARGV: as in `lib/participants.lua`, then tid, 1 to answer 0 instead while a transaction has locks here, and the command.
local participants, record = require('participants'), require('record')

if not participants.are_closed(ARGV[3]) then return false end
-- What stays: the layout of a static shard, and the records that resolvers have committed, without their replies. A stalled coordinator
-- would take a missing record for a lost one. Tombstones stay too, or its late prepare would succeed after the other parts were aborted.
local is_held, kept = false, {}
participants.each(function(prefix, db)
  local found = redis.pcall('EXISTS', prefix .. 'h', prefix .. 'm', prefix .. 'k', prefix .. 'r')
  if found == 0 or type(found) == 'table' then return end
  -- Without a lock set, the list of holds has only batons.
  is_held = ARGV[4] == '1' and redis.call('EXISTS', prefix .. 'h', prefix .. 'g') == 2
  local layout = redis.call('GET', prefix .. 'm')
  if layout then kept[#kept + 1] = { db, 'SET', prefix .. 'm', layout } end
  for _, tid in ipairs(redis.call('SMEMBERS', prefix .. 'k')) do
    local key = prefix .. 't:' .. tid
    if record.state_at(key) == 'committed' then
      kept[#kept + 1] = { db, 'SET', key, record.without_replies(key) }
      kept[#kept + 1] = { db, 'SADD', prefix .. 'k', tid }
      kept[#kept + 1] = { db, 'SADD', prefix .. 'r', tid }
    end
  end
  for _, tid in ipairs(is_held and {} or redis.call('SMEMBERS', prefix .. 'r')) do
    local key = prefix .. 't:' .. tid
    if record.state_at(key) == 'aborted' then
      kept[#kept + 1] = { db, 'SET', key, '2a' .. record.time_at(key) }
      kept[#kept + 1] = { db, 'SADD', prefix .. 'r', tid }
    end
  end
  return is_held
end, false, '[hmkr]')
if is_held then return 0 end
local reply = redis.pcall(unpack(ARGV, 5))
for _, write in ipairs(kept) do
  if ARGV[1] == '' then redis.call('SELECT', write[1]) end
  redis.call(unpack(write, 2))
end
return reply

-- The turns are a hash from each chore to 'format time holder note'. The record index names that hash, so that every version of weft leaves
-- it out of DBSIZE. KEYS: the turns, the record index. ARGV: the chore, the caller, and for how many milliseconds a turn lasts.
local turns = {}

-- Returns 0 if another caller has the turn, or else 1. Then the note that the last holder has left.
function turns.whose(now)
  local time, holder, note = string.match(redis.call('HGET', KEYS[1], ARGV[1]) or '', '^1 (%d+) (%S+) (.*)$')
  -- After a failover the clock may be behind.
  return time and holder ~= ARGV[2] and math.abs(now - time) < tonumber(ARGV[3]) and 0 or 1, note or ''
end

return turns

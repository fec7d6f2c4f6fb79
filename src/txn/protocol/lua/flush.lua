-- weft flush 2
-- Carries out FLUSHDB or FLUSHALL, which also opens the doors. Answers nothing, and does nothing, unless tid has closed the doors and its
-- lease lasts. It checks one participant, because all participants of a server are in the same state. ARGV: as in `participants.lua`, then
-- tid, 1 to answer 0 instead while a transaction has locks here, and the command.
local is_closed = false
each_participant(function(prefix)
  local owner = redis.pcall('GET', prefix .. 'x:' .. prefix)
  local tid, deadline = string.match(type(owner) == 'string' and owner or '', '^(%S+) (%d+)$')
  is_closed = tid == ARGV[3] and clock() < tonumber(deadline)
  -- A slot that is at another node says nothing: try the next.
  return type(owner) ~= 'table'
end, true)
if not is_closed then return false end
local is_held = false
if ARGV[4] == '1' then
  each_participant(function(prefix)
    is_held = redis.pcall('EXISTS', prefix .. 'h') == 1
    return is_held
  end, true)
end
if is_held then return 0 end
-- A static shard keeps its layout.
if ARGV[1] == '' then redis.call('SELECT', 0) end
local layout = ARGV[2] == '__weft:' and redis.call('GET', '__weft:m')
local reply = redis.pcall(unpack(ARGV, 5))
if layout then redis.call('SET', '__weft:m', layout) end
return reply

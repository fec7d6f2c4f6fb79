-- Whether the transaction in ARGV[3] has closed the doors, and its lease lasts. One participant stands for all of its server.
local is_closed = false
each_participant(function(prefix)
  local owner = redis.pcall('GET', prefix .. 'x:' .. prefix)
  local tid, deadline = string.match(type(owner) == 'string' and owner or '', '^(%S+) (%d+)$')
  is_closed = tid == ARGV[3] and clock() < tonumber(deadline)
  -- A slot that is at another node says nothing: try the next.
  return type(owner) ~= 'table'
end, true)

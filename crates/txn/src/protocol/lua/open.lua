-- Releases the flush locks of tid.
-- ARGV: as in `lib/participants.lua`, then tid.
local participants = require('participants')

participants.each(function(prefix)
  local flush_lock = prefix .. 'x:' .. prefix
  local owner = redis.pcall('GET', flush_lock)
  if type(owner) == 'string' and string.match(owner, '^%S+') == ARGV[3] then redis.call('DEL', flush_lock) end
end)
return { 'opened' }

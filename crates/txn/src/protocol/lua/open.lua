-- Opens the doors that tid has closed.
-- ARGV: as in `lib/participants.lua`, then tid.
local participants = require('participants')

participants.each(function(prefix)
  local door = prefix .. 'x:' .. prefix
  local owner = redis.pcall('GET', door)
  if type(owner) == 'string' and string.match(owner, '^%S+') == ARGV[3] then redis.call('DEL', door) end
end)
return { 'opened' }

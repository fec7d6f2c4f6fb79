-- Answers for each key that expires soon its DUMP or, if weft could not restore it, the milliseconds that it has left. For the others nil.
-- KEYS: the keys. ARGV: what is soon for a small key, the size of a small key, what is soon for a large one, the size of all copies.
local clock, rights = require('clock'), require('rights')

local now, answers, room = clock.now(), {}, tonumber(ARGV[4])
for i, key in ipairs(KEYS) do
  local at = redis.call('PEXPIRETIME', key)
  local left = math.max(at - now, 0)
  local size = at >= 0 and left < tonumber(ARGV[1]) and (tonumber(redis.pcall('MEMORY', 'USAGE', key)) or 0)
  answers[i] = false
  if size and (size <= tonumber(ARGV[2]) or left < tonumber(ARGV[3])) then
    local copy = size <= room and not rights.denial({ 'RESTORE', key, '0', '' }, 1, 4) and redis.pcall('DUMP', key)
    if type(copy) == 'string' and #copy <= room then answers[i], room = copy, room - #copy else answers[i] = left end
  end
end
return answers

-- Answers for each key that expires soon its DUMP or, if weft could not restore it, the milliseconds that it has left. For the others nil.
-- KEYS: the keys. ARGV: what is soon for a small key, what is soon for a large one, the size of all copies.
local clock, expiry = require('clock'), require('expiry')

local limits = { soon = tonumber(ARGV[1]), very_soon = tonumber(ARGV[2]) }
local now, answers, room = clock.now(), {}, tonumber(ARGV[3])
for i, key in ipairs(KEYS) do
  local at = redis.call('PEXPIRETIME', key)
  local left = at >= 0 and math.max(at - now, 0)
  local copy = left and expiry.copy(key, left, limits, room)
  answers[i], room = copy or copy == false and left, room - #(copy or '')
end
return answers

-- Answers for each key that expires soon its DUMP or, if weft could not restore it, the milliseconds that it has left. For the others nil.
-- KEYS: the keys. ARGV: what is soon for a small key, what is soon for a large one, the size of all copies.
local clock, conditions = require('clock'), require('conditions')

local now, answers, room = clock.now(), {}, tonumber(ARGV[3])
for i, key in ipairs(KEYS) do
  local at = redis.call('PEXPIRETIME', key)
  local left = at >= 0 and math.max(at - now, 0)
  local copy = left and conditions.copy(key, left, tonumber(ARGV[1]), tonumber(ARGV[2]), room)
  answers[i], room = copy or copy == false and left, room - #(copy or '')
end
return answers

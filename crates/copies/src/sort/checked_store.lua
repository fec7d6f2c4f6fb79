-- Runs a SORT with STORE, unless an element may make a pattern name a key that begins with '__weft:'. Then it answers null.
-- ARGV: the number of such patterns, for each what it lacks of that prefix, and the words of the command.
local command = ARGV[1] + 2
for _, element in ipairs(redis.call('sORT_RO', ARGV[command + 1], 'BY', 'nosort')) do
  for at = 2, command - 1 do
    local rest = ARGV[at]
    if string.sub(element, 1, #rest) == string.sub(rest, 1, #element) then return false end
  end
end
return redis.pcall(unpack(ARGV, command))

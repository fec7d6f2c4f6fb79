#!lua flags=no-writes
-- Answers 1 if the server has refused an undeclared key for its slot, and the numbers of the commands in ARGV that it lacks or forbids.
local function is_refused(key)
  local reply = redis.pcall('EXISTS', key)
  return type(reply) == 'table' and (string.find(reply.err, 'slot') or string.find(reply.err, 'cluster'))
end
-- Redis 7.0 looks for a command's keys without counting its arguments, and Redis 8 wants their exact number. So this begins with many.
local function is_allowed(name)
  local words = { string.match(name, '^[^|]+'), string.match(name, '|(.+)') or '__weft:' }
  for at = 3, 7 do words[at] = '__weft:' end
  for count = 7, 1, -1 do
    local is_known, may = pcall(redis.acl_check_cmd, unpack(words, 1, count))
    if is_known then return may end
  end
end
local missing = {}
for index, name in ipairs(ARGV) do
  if not is_allowed(name) then missing[#missing + 1] = index - 1 end
end
-- A node that checks refuses one of the two, since their slots differ.
return { #KEYS == 0 and (is_refused('__weft:{a}') or is_refused('__weft:{b}')) and 1 or 0, missing }

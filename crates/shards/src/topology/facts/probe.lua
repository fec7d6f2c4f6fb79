#!lua flags=no-writes
-- Answers 1 if the server has refused an undeclared key for its slot, and the numbers of the rights and of the commands that it lacks or
-- forbids. ARGV: the clients' commands in one text, each as its name and its number of words; then the rights.
local function is_refused(key)
  -- MONITOR hides calls that are spelt like this.
  local reply = redis.pcall('eXISTS', key)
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
for at = 2, #ARGV do
  if not is_allowed(ARGV[at]) then missing[#missing + 1] = at - 2 end
end
-- Only this question finds a renamed command: COMMAND LIST shows its former name.
local lacking, number, words = {}, 0, {}
for at = 3, 16 do words[at] = '__weft:' end
for name, subcommand, count in string.gmatch(ARGV[1], '([^ |]+)|?(%S*) (%d+)') do
  words[1], words[2] = name, subcommand ~= '' and subcommand or '__weft:'
  local is_known, answer = pcall(redis.acl_check_cmd, unpack(words, 1, tonumber(count)))
  -- Another version may want another number of words.
  if not (is_known and answer or string.find(tostring(answer), 'number of arg')) then lacking[#lacking + 1] = number end
  number = number + 1
end
-- A node that checks refuses one of the two, since their slots differ.
return { #KEYS == 0 and (is_refused('__weft:{a}') or is_refused('__weft:{b}')) and 1 or 0, missing, lacking }

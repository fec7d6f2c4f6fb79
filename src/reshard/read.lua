#!lua flags=no-writes
-- Answers the type, the time of expiry and the value of the first keys, until they have a megabyte. ARGV: the database, the keys.
redis.call('SELECT', ARGV[1])
local found, bytes = {}, 0
for i = 2, #ARGV do
  local value = redis.call('DUMP', ARGV[i]) or ''
  found[3 * i - 5], found[3 * i - 3] = redis.call('TYPE', ARGV[i]).ok, value
  -- Lua rounds the latest times up, beyond what RESTORE takes.
  found[3 * i - 4] = string.format('%.0f', math.min(math.max(0, redis.call('PEXPIRETIME', ARGV[i])), 9e18))
  bytes = bytes + #value
  if bytes > 1048576 then break end
end
return found

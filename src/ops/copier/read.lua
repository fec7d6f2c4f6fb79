#!lua flags=no-writes,allow-cross-slot-keys
-- Answers the type, the time of expiry and the DUMP of the first keys of ARGV, until they have a megabyte. The type is 0 for a key that
-- plain commands have to read: its slot has moved, or Lua would round its time.
local found, bytes = {}, 0
for i = 1, #ARGV do
  local kind, expiry, value = 'none', -2, redis.pcall('DUMP', ARGV[i])
  if type(value) == 'string' then kind, expiry = redis.call('TYPE', ARGV[i]).ok, redis.call('PEXPIRETIME', ARGV[i]) end
  if type(value) == 'table' or expiry >= 2 ^ 53 then kind, expiry, value = 0, 0, false end
  found[3 * i - 2], found[3 * i - 1], found[3 * i] = kind, expiry, value or ''
  bytes = bytes + #found[3 * i]
  if bytes > 1048576 then break end
end
return found

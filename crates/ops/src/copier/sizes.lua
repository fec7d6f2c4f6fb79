#!lua flags=no-writes,allow-cross-slot-keys
-- Answers about how many bytes the first keys of ARGV take, until that is a megabyte; 0 for an absent key. It reads and touches no value.
-- A size is unknown if the key's slot has moved, or MEMORY is withheld.
local UNKNOWN = 16384
-- The first argument says whether one command may name all keys. After such a call over slots, Valkey 9.1 fails every later script.
local are_together = table.remove(ARGV, 1) == '1'
local sizes, sum, are_absent = {}, 0, are_together and redis.pcall('EXISTS', unpack(ARGV)) == 0
for at, key in ipairs(ARGV) do
  local size = not are_absent and redis.pcall('MEMORY', 'USAGE', key) or 0
  sizes[at] = type(size) == 'number' and size or UNKNOWN
  sum = sum + sizes[at]
  if sum > 1048576 then break end
end
return sizes

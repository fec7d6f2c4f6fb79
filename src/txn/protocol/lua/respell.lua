-- Answers the commands that build the value of a DUMP, or nothing if there are none.
-- KEYS: an internal name that no key has. ARGV: the DUMP.
local values = require('values')

redis.call('RESTORE', KEYS[1], 0, ARGV[1])
local is_spelt, commands = pcall(function() return values.spell(KEYS[1], redis.call('TYPE', KEYS[1]).ok) end)
redis.call('UNLINK', KEYS[1])
return is_spelt and commands

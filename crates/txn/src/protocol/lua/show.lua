-- Answers the names of the staged commands, and the record as inspect does. KEYS: the record.
local record = require('record')
local key = KEYS[1]

local found, names = record.describe(key), {}
for i, command in ipairs(found[1] == 'prepared' and record.open(redis.call('GET', key)) or {}) do names[i] = command[2] end
return { names, found }

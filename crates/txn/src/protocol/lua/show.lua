-- Answers the names of the staged commands, and the record as inspect does. KEYS: the record.
local record = require('record')
local key = KEYS[1]

local found, names = record.describe(key), {}
if found[1] == 'prepared' then
  local decoded = record.decode(redis.call('GET', key))
  for i, command in ipairs(decoded.batch) do names[i] = command[2] end
end
return { names, found }

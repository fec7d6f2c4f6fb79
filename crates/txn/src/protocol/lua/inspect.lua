-- Answers the record as fence does, and writes nothing.
-- KEYS: the record.
local record = require('record')

return record.describe(KEYS[1])

-- Lists the transactions that are prepared at this server.
-- ARGV: as in `lib/participants.lua`.
local participants = require('participants')

local found = {}
participants.each(function(prefix, db) participants.look(found, prefix, db) end)
return found

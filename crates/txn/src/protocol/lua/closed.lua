-- Answers 1 if flush would run, or else nothing. ARGV: as in `lib/participants.lua`, then tid.
local participants = require('participants')

return participants.are_closed(ARGV[3])

-- Answers what `standing` does for one participant, and then the number of weft's keys there. KEYS and ARGV: as in `lib/participants.lua`.
local participants = require('participants')

local found = {}
local count = participants.count_own(found, ARGV[2], ARGV[1])
found[#found + 1] = count
return found

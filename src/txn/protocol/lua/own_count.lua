-- weft own 2
-- Answers what `standing` does for one participant, and then the number of weft's keys there. KEYS and ARGV: as in `participants.lua`.
local found = {}
local count = own(found, ARGV[2], ARGV[1])
found[#found + 1] = count
return found

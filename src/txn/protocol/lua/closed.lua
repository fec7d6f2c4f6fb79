-- weft closed 2
-- Answers 1 if flush would run, or else nothing. ARGV: as in `participants.lua`, then tid.
return is_closed

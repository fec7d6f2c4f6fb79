-- weft peek 2
-- Answers as turn would, and changes nothing.
return { whose(clock()) }

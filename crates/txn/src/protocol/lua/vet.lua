-- Answers the error for the first command that the server would refuse to queue, or nil. It runs none.
-- ARGV: for each command the number of its arguments, then its arguments.
local rights = require('rights')

local at = 1
while at < #ARGV do
  local refusal = rights.denial(ARGV, at + 1, at + ARGV[at])
  if refusal then return refusal end
  at = at + 1 + ARGV[at]
end

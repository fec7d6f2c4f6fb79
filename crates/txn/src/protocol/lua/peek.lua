-- Answers as turn would, and changes nothing.
local clock, turns = require('clock'), require('turns')

return { turns.whose(clock.now()) }

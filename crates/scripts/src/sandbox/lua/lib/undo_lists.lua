-- The ways of `undo_ways.lua` that only lists have.
local argument, shard = require('argument'), require('shard')
local undo_lists = {}

-- Returns the ways by the part that they note. They add to `log`, for the command that is in `call` at the time.
function undo_lists.ways(run, log, call)
  local option = argument.option
  local ask, may = shard.ask, shard.may
  local step = log.step
  local ways = {}

  -- Some servers cut a huge index to 32 bits for LSET, and not for LINDEX.
  function ways.Index(name)
    local args = call.args
    local value = ask('lINDEX', name, args[3])
    return value and function() step('lSET', name, args[3], value) end
  end

  -- LREM finds an element by its value. So in the undo, the new element gets a unique value for a moment.
  function ways.Insert(name)
    local args = call.args
    local place = may('lREM', name, 1, '') and (ask('lPOS', name, args[4]) or 0) + (option(args, 3) == 'after' and 1 or 0)
    return place and function(length) return length > 0 and step('lREM', name, 1, run.token) and step('lSET', name, place, run.token) end
  end

  return ways
end

return undo_lists

-- The ways of `undo_ways.lua` that only lists have.
-- luacheck: read globals args ask may step token option
local ways = {}

-- Some servers cut a huge index to 32 bits for LSET, and not for LINDEX.
function ways.Index(name)
  local value = ask('lINDEX', name, args[3])
  return value and function() step('lSET', name, args[3], value) end
end

-- LREM finds an element by its value. So in the undo, the new element gets a unique value for a moment.
function ways.Insert(name)
  local place = may('lREM', name, 1, '') and (ask('lPOS', name, args[4]) or 0) + (option(args, 3) == 'after' and 1 or 0)
  return place and function(length) return length > 0 and step('lREM', name, 1, token) and step('lSET', name, place, token) end
end

return ways

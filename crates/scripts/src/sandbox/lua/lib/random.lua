-- Gives the script a `math` whose random numbers are the same in each run of a call. A script that sets a seed gets the server's own.
local random = {}

function random.library(checker)
  local is_seeded = false
  local own_math = {}
  for name, item in pairs(math) do own_math[name] = item end
  function own_math.randomseed(...)
    is_seeded = true
    math.randomseed(...)
  end
  function own_math.random(...)
    -- The server's function checks the arguments.
    local number, low, high = math.random(...), ...
    if is_seeded then return number end
    number = checker().with_chance().random()
    if not low then return number end
    -- It cuts them to integers of 32 bits.
    low, high = high and bit.tobit((math.modf(low))) or 1, bit.tobit((math.modf(high or low)))
    return math.floor(number * (high - low + 1)) + low
  end
  return setmetatable(own_math, { __newindex = math, __metatable = false })
end

return random

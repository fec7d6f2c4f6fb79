-- Reads the words of a command that a script calls.
local constant = require('constant')
local argument = {}

-- The word at `index` of `args`, as the server reads it.
function argument.word(args, index)
  local value = args[index]
  if type(value) ~= 'number' then return value end
  if value % 1 == 0 and value < 1e15 and value > -1e15 and 1 / value ~= -math.huge then return string.format('%d', value) end
  -- Servers differ in how they spell other numbers, and -0.
  local text = redis.pcall('pING', value)
  return type(text) == 'string' and text or string.format('%.17g', value)
end

-- The same word as an option: in lower case, and up to a zero byte, because a server compares options as C strings.
function argument.option(args, index)
  local value = args[index]
  if type(value) ~= 'string' then value = tostring(argument.word(args, index)) end
  return string.lower(string.match(value, '^%Z*'))
end

-- The same word as an integer, or `default`. A greater count would not come back from Lua in digits, and no value is that long.
function argument.integer(args, index, default)
  local number = tonumber(args[index])
  return number and number == number and math.floor(math.max(math.min(number, 2 ^ 48), -2 ^ 48)) or default
end

-- The position of the first word from `index` on that is not among `options`.
function argument.behind(args, options, index)
  while string.find(options, ' ' .. argument.option(args, index) .. ' ', 1, true) do index = index + 1 end
  return index
end

-- Whether `name` is one of weft's own keys.
function argument.is_internal(name)
  return string.sub(name, 1, #constant.internal) == constant.internal
end

return argument

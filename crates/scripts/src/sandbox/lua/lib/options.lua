-- Finds the keys that only the options of a command tell.
local argument, constant = require('argument'), require('constant')
local options = {}

-- For each capital letter of a rule, a function that calls `key` with the positions of those keys. It returns true if some cannot be told, or
-- are in another database. `look` gets the name and position of each BY and GET of SORT, and whether it is a pattern. It returns true to
-- refuse that.
function options.finders(run, args, n, key, look)
  local find = string.find
  local word, option = argument.word, argument.option
  return {
    S = function()
      local index, destination = 3, nil
      while index <= n do
        local name, has_value = option(args, index), index < n
        if name == 'limit' then
          index = index + 2
        elseif has_value and (name == 'by' or name == 'get') then
          index = index + 1
          args[index] = tostring(word(args, index))
          local is_pattern = find(args[index], '*', 1, true)
          if look(name, index, is_pattern) then return true end
        elseif has_value and name == 'store' then
          index = index + 1
          destination = index
        end
        index = index + 1
      end
      if destination then key(destination) end
    end,
    G = function()
      local index = 6
      while index < n do
        local name = option(args, index)
        if name == 'store' or name == 'storedist' then
          index = index + 1
          key(index)
        end
        index = index + 1
      end
    end,
    X = function()
      local index, values = 2, { count = 1, block = 1, group = 2 }
      while index <= n do
        local name = option(args, index)
        if name == 'streams' then
          for at = index + 1, index + (n - index) / 2 do key(at, false, 'r') end
          return
        end
        index = index + 1 + (values[name] or 0)
      end
    end,
    C = function()
      for index = 4, n do
        if not constant.is_single_server and option(args, index) == 'db' and tonumber(option(args, index + 1)) ~= run.db then return true end
      end
    end,
    D = function()
      local other = n > 1 and tonumber(word(args, 2))
      return other and other ~= run.db
    end,
  }
end

return options

-- Finds the keys that only the options tell. Returns true if some cannot be told, or are in another database.
-- luacheck: globals args, read globals n key look option word find may_look_by free db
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
        if look then look(name, is_pattern) elseif is_pattern and not may_look_by(args, index) then return true end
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
      if not free and option(args, index) == 'db' and tonumber(option(args, index + 1)) ~= db then return true end
    end
  end,
  D = function()
    local other = n > 1 and tonumber(word(args, 2))
    return other and other ~= db
  end,
}

-- Finds the keys that only the options tell, from argument `start` on. Returns true if some cannot be told, or are in another database.
-- luacheck: read globals option word find may_look_by free db
return {
  S = function(args, n, key)
    local index, destination = 3, nil
    while index <= n do
      local name, has_value = option(args, index), index < n
      if name == 'limit' then
        index = index + 2
      elseif has_value and (name == 'by' or name == 'get') then
        index = index + 1
        args[index] = tostring(word(args, index))
        if find(args[index], '*', 1, true) and not may_look_by(args, index) then return true end
      elseif has_value and name == 'store' then
        index = index + 1
        destination = index
      end
      index = index + 1
    end
    if destination then key(destination) end
  end,
  G = function(args, n, key, start)
    local index = start + 1
    while index < n do
      local name = option(args, index)
      if name == 'store' or name == 'storedist' then
        index = index + 1
        key(index)
      elseif name == 'count' then
        index = index + 1
      end
      index = index + 1
    end
  end,
  X = function(args, n, key)
    local index, values = 2, { count = 1, block = 1, group = 2 }
    while index <= n do
      local name = option(args, index)
      if name == 'streams' then
        for at = index + 1, index + (n - index) / 2 do key(at) end
        return
      end
      index = index + 1 + (values[name] or 0)
    end
  end,
  C = function(args, n)
    for index = 4, n do
      if not free and option(args, index) == 'db' then return true end
    end
  end,
  D = function(args, n)
    local other = n > 1 and tonumber(word(args, 2))
    return other and other ~= db
  end,
}

-- The ways of `undo_ways.lua` for the groups of a stream.
local argument, shard = require('argument'), require('shard')
local undo_consumers = {}

-- Returns the ways by the part that they note. They add to `log`, for the command that is in `call` at the time.
function undo_consumers.ways(log, call)
  local find, gsub = string.find, string.gsub
  local word, option, integer, behind = argument.word, argument.option, argument.integer, argument.behind
  local ask, may, is_large = shard.ask, shard.may, shard.is_large
  local steps, redelivered = log.steps, log.redelivered
  local ways = {}

  -- Notes the deliveries of the command's group that XPENDING finds. XCLAIM brings one back only if it has a consumer, and its entry.
  local function keep_deliveries(name, ...)
    local args = call.args
    -- A later command may remove an entry, so this undo must follow the one that puts all entries back.
    local undo, group = redelivered[name] or steps, args[3]
    local pending = may('xPENDING', name, '') and may('xCLAIM', name, '', '', 0, 0) and (ask('xPENDING', name, group, ...) or {})
    for _, before in ipairs(pending or {}) do
      local id = before[1]
      if (before[2] or '') == '' or not ask('xREVRANGE', name, id, id)[1] then return false end
      undo[#undo + 1] = function()
        local now = (ask('xPENDING', name, group, id, id, 1) or {})[1]
        if now and now[2] == before[2] and now[3] == before[3] and now[4] == before[4] then return end
        ask('xCLAIM', name, group, before[2], 0, id, 'IDLE', before[3], 'RETRYCOUNT', before[4], 'FORCE', 'JUSTID')
      end
    end
    return pending and true
  end

  function ways.Ack(name, first)
    local args, n = call.args, call.n
    for index = first or 4, n do
      local id = option(args, index)
      if id ~= 'justid' and not (find(id, '^%d') and keep_deliveries(name, id, id, 1)) then return false end
    end
    return true
  end

  -- Notes where the command's group stands, and whether it has the command's consumer.
  local function keep_group(name)
    local args = call.args
    if not (is_large(name) and may('xACK', name, '', 0) and may('xGROUP', 'SETID', name, '', 0)) then return false end
    local undo, group, consumer, last, read, is_new = redelivered[name] or steps, word(args, 3), word(args, 4), nil, nil, true
    for _, facts in ipairs(ask('xINFO', 'GROUPS', name) or {}) do
      if facts[2] == group then last, read = facts[8], facts[10] or -1 end
    end
    local consumers = last and ask('xINFO', 'CONSUMERS', name, group)
    -- A group that was set back delivers entries that are pending already.
    if not consumers or (ask('xPENDING', name, group, '(' .. last, '+', 1) or { true })[1] then return false end
    for _, facts in ipairs(consumers) do is_new = is_new and facts[2] ~= consumer end
    undo[#undo + 1] = function()
      for _, delivery in ipairs(ask('xPENDING', name, group, '(' .. last, '+', 2 ^ 31)) do ask('xACK', name, group, delivery[1]) end
      ask('xGROUP', 'SETID', name, group, last, 'ENTRIESREAD', read)
      if is_new then ask('xGROUP', 'DELCONSUMER', name, group, consumer) end
    end
    return true
  end

  function ways.Claim(name)
    local command, args, n = call.command, call.args, call.n
    if command == 'xclaim' then return keep_group(name) and ways.Ack(name, 6) end
    local count = option(args, 7) == 'count' and integer(args, 8, 0)
    -- XAUTOCLAIM looks at ten deliveries for each that it may take.
    return behind(args, ' justid ', count and 9 or 7) > n and keep_group(name) and keep_deliveries(name, args[6], '+', 10 * (count or 100))
  end

  function ways.Read(name)
    local args, n = call.args, call.n
    local at, count = behind(args, ' noack ', 5), 0
    if option(args, at) == 'count' then at, count = behind(args, ' noack ', at + 2), integer(args, at + 1, 0) end
    local is_kept = option(args, 2) == 'group' and option(args, at) == 'streams' and keep_group(name)
    for index = at + 1, (n + at) / 2 do
      local after = gsub(option(args, index + (n - at) / 2), '^%d+$', '%0-0')
      if is_kept and args[index] == name and after ~= '>' then
        is_kept = keep_deliveries(name, '(' .. after, '+', count > 0 and count or 2 ^ 31, args[4])
      end
    end
    return is_kept
  end

  return ways
end

return undo_consumers

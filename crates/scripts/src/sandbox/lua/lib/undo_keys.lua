-- The ways of `undo_ways.lua` for whole keys, strings and time series.
local argument, shard = require('argument'), require('shard')
local undo_keys = {}

-- Returns the ways by the part that they note. They add to `log`, for the command that is in `call` at the time.
function undo_keys.ways(run, log, call)
  local find, match = string.find, string.match
  local word, option, integer, behind = argument.word, argument.option, argument.integer, argument.behind
  local ask, may, facts_of, is_large = shard.ask, shard.may, shard.facts_of, shard.is_large
  local step, kept, counted, lengths = log.step, log.kept, log.counted, log.lengths
  local spares, taken, redelivered = log.spares, log.taken, log.redelivered
  local ways = {}

  -- Notes the compaction rules from and to a time series. Its DUMP leaves them out.
  function ways.rules(name)
    for _, source in ipairs({ name, facts_of('tS.INFO', name).sourceKey or nil }) do
      for _, rule in ipairs(facts_of('tS.INFO', source).rules or {}) do
        if source == name or rule[1] == name then
          step('tS.CREATERULE', source, rule[1], 'AGGREGATION', rule[3].ok or rule[3], rule[2], rule[4])
        end
      end
    end
  end

  -- An earlier time deletes the key.
  function ways.Expiry()
    local command, args, n = call.command, call.args, call.n
    local earliest = find(command, 'at$') and ((ask('tIME') or { math.huge })[1] + 2) * (command == 'expireat' and 1 or 1000) or 0
    return command == 'persist' or integer(args, 3, 0) > earliest and behind(args, ' nx xx gt lt ', 4) > n
  end

  -- Only the module itself can take a sample out of the buckets of its rules.
  function ways.Sample(name)
    local command, args = call.command, call.args
    local facts = facts_of('tS.INFO', name)
    local old = command == 'ts.add' and (ask('tS.RANGE', name, args[3], args[3]) or {})[1] or ask('tS.GET', name) or {}
    return (facts.sourceKey or facts.rules and facts.rules[1]) and function(time)
      if time ~= old[1] then return step('tS.DEL', name, time, time) end
      step('tS.ADD', name, time, old[2].ok or old[2], 'ON_DUPLICATE', 'LAST')
    end
  end

  function ways.Bytes(name)
    local command, args, n = call.command, call.args, call.n
    -- Redis 8.12 may turn the string into the type `bitmap`, which takes none of these commands. No script can read that setting.
    local may_convert = (command == 'setbit' or command == 'bitfield') and (redis.REDIS_VERSION_NUM or 0) >= 0x080c00
    if may_convert then return false end
    local length = may('sTRLEN', name) and ask('sTRLEN', name) or 0
    if length <= 1024 or not may('sETRANGE', name, 0, '') then return false end
    local function keep_bytes(from, count)
      from = math.floor(math.max(from, 0))
      local bytes = ask('gETRANGE', name, from, from + count)
      step(function() return ask('gETRANGE', name, from, from + count) == bytes or ask('sETRANGE', name, from, bytes) end)
    end
    for at = 3, command == 'bitfield' and n or 0 do
      local width, index = match(option(args, at), '^[iu](%d+)$'), match(option(args, at + 1), '^#(%d+)$')
      if width then keep_bytes(math.min(index and index * width or integer(args, at + 1, 0), 2 ^ 48) / 8, 8) end
    end
    if command == 'setbit' then keep_bytes(integer(args, 3, 0) / 8, 0) end
    if command == 'setrange' then keep_bytes(integer(args, 3, 0), #tostring(word(args, 4))) end
    -- No command shortens a string in place.
    return step(function() return ask('sTRLEN', name) == length or ask('sET', name, ask('gETRANGE', name, 0, length - 1), 'KEEPTTL') end)
  end
  ways.Push = ways.Bytes

  -- Keeps a large value under an internal name until the script ends, and leaves an empty string for the command to delete. So the command
  -- must not fail, and no client may hear the key events of that.
  function ways.Delete(name)
    local args, n = call.args, call.n
    local spare = run.handler and run.base .. 'c:' .. run.token .. ':' .. #spares
    local is_unheard = spare and ask('pUBSUB', 'NUMPAT') == 0 and not (ask('pUBSUB', 'CHANNELS', '__key*') or { true })[1]
    if is_unheard and may(unpack(args, 1, n)) and may('sET', name, '') and may('rENAME', name, spare) and ask('rENAME', name, spare) then
      ask('sET', name, '')
      spares[#spares + 1], kept[name] = spare, 'all'
      return step('rENAME', spare, name)
    end
  end

  function ways.Rename(name)
    local command, args = call.command, call.args
    local from, to = args[2], args[3]
    if not (is_large(name) and from ~= to and may('rENAME', from, to) and ask('eXISTS', from) == 1) then return false end
    if name == to then return command == 'renamenx' or ways.Delete(name) end
    -- The value goes back the same way, so all later writes to both names are noted anew.
    return function(reply)
      if reply == 0 then return end
      step('rENAME', to, from)
      for _, facts in ipairs({ kept, counted, lengths, taken, redelivered }) do facts[from], facts[to] = nil, nil end
    end
  end

  return ways
end

return undo_keys

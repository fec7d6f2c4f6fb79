-- The ways of `undo_ways.lua` for the elements of hashes and sets, and for the pops and ranges of lists too.
local argument, members, shard = require('argument'), require('members'), require('shard')
local undo_elements = {}

-- Returns the ways by the part that they note. They add to `log`, for the command that is in `call` at the time.
function undo_elements.ways(log, call)
  local sub, match, format = string.sub, string.match, string.format
  local option, integer, behind = argument.option, argument.integer, argument.behind
  local ask, may = shard.ask, shard.may
  local step = log.step
  local ways = {}
  local expiring_fields = (redis.REDIS_VERSION_NUM or 0) >= 0x070400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x090000

  -- The value of a field of a hash, and when it expires.
  local function field_of(name, field)
    local value = ask('hGET', name, field)
    local expires = value and expiring_fields and ask('hPEXPIRETIME', name, 'FIELDS', 1, field)
    return value, expires and expires[1] or -1
  end

  -- The question costs as much as a command, and Redis 8.10 and Valkey 9.2 are known to have no such members.
  local expiring_members = false
  if redis.REDIS_VERSION_NUM >= 0x080b00 or (redis.VALKEY_VERSION_NUM or 0) >= 0x090300 then expiring_members = nil end
  local function has_expiring_members()
    if expiring_members ~= nil then return expiring_members end
    expiring_members = members.may_expire()
    return expiring_members
  end

  -- Returns false if only the whole value serves.
  local function keep_element(name, element)
    local kind = call.kind
    if kind == 'Set' then
      if ask('sISMEMBER', name, element) ~= 1 then return step('sREM', name, element) end
      -- SADD would not bring back the member's expiry.
      return (not has_expiring_members() or members.are_lasting(name, { element })) and step('sADD', name, element)
    end
    if kind == 'SortedSet' then
      local score = ask('zSCORE', name, element)
      return score and step('zADD', name, score, element) or step('zREM', name, element)
    end
    local value, expires = field_of(name, element)
    return step(function()
      local value_now, expires_now = field_of(name, element)
      if value_now == value and expires_now == expires then return end
      if value then ask('hSET', name, element, value) else ask('hDEL', name, element) end
      if expires > 0 then ask('hPEXPIREAT', name, format('%.0f', expires), 'FIELDS', 1, element) end
    end)
  end

  function ways.Named(name, first, every)
    local args, n, kind = call.args, call.n, call.kind
    -- Without these rights, an undone field would lose its expiry. The whole key is saved then.
    if expiring_fields and kind == 'Hash' then
      if not (may('hPEXPIRETIME', name, 'FIELDS', 1, 'f') and may('hPEXPIREAT', name, 1, 'FIELDS', 1, 'f')) then return false end
    end
    for index = first + 1, n, every do
      if not keep_element(name, args[index]) then return false end
    end
    return true
  end

  function ways.Scored(name, width)
    local args = call.args
    local first = behind(args, ' nx xx gt lt ch incr ', 3)
    return tonumber(args[first]) and ways.Named(name, first + width - 2, width)
  end

  function ways.Fields(name) return ways.Named(name, 2, 1) end

  -- Notes the `elements` from `first` on, which were removed in this order, from a list at `side`. A score follows its member.
  local function keep_taken(name, elements, first, side)
    local kind = call.kind
    for at = first, #elements, kind == 'SortedSet' and 2 or 1 do
      if kind == 'SortedSet' then step('zADD', name, elements[at + 1], elements[at]) end
      if kind ~= 'SortedSet' then step(kind == 'Set' and 'sADD' or side .. 'PUSH', name, elements[at]) end
    end
    return true
  end

  -- Appends the strings and scores in `reply`, of either protocol, to `list`.
  local function flatten(reply, list)
    if type(reply) ~= 'table' or reply.double then
      list[#list + 1] = reply and (reply.double and format('%.17g', reply.double) or reply) or nil
    else
      for member, item in (reply.set and pairs or ipairs)(reply.set or reply) do flatten(reply.set and member or item, list) end
    end
    return list
  end

  function ways.Pop(name)
    local command, args = call.command, call.args
    local waits, side, is_multi = match(command, '^(b?)(.)(m?)')
    if is_multi == 'm' then side = sub(option(args, #waits + 3 + integer(args, #waits + 2, 0)), 1, 1) end
    return function(reply)
      local elements, names_key = flatten(reply, {}), waits .. is_multi ~= ''
      if not names_key or elements[1] == name then keep_taken(name, elements, names_key and 2 or 1, side) end
    end
  end

  -- Only the reply tells which members SPOP takes, and then their expiries are gone.
  function ways.Draw(name)
    return not has_expiring_members() and ways.Pop(name)
  end

  function ways.Move(name) return keep_element(name, call.args[4]) end

  function ways.Range(name)
    local command, args, kind = call.command, call.args, call.kind
    if command == 'zremrangebylex' then
      -- Among members of different scores, ZRANGE may find others than the command removes.
      local low, high = ask('zRANGE', name, 0, 0, 'WITHSCORES'), ask('zRANGE', name, -1, -1, 'WITHSCORES')
      local found = low[2] == high[2] and ask('zRANGE', name, args[3], args[4], 'BYLEX')
      for _, member in ipairs(found or {}) do keep_element(name, member) end
      return found and true
    elseif kind == 'SortedSet' then
      return keep_taken(name, ask(command == 'zremrangebyrank' and 'zRANGE' or 'zRANGEBYSCORE', name, args[3], args[4], 'WITHSCORES') or {}, 1)
    end
    local length, from, to = ask('lLEN', name), integer(args, 3, 0), integer(args, 4, -1)
    from, to = from < 0 and math.max(length + from, 0) or from, to < 0 and length + to or to
    if from > to or from >= length then return false end
    local head, rest = from > 0 and ask('lRANGE', name, 0, from - 1) or {}, ask('lRANGE', name, to + 1, -1)
    return function()
      keep_taken(name, head, 1, 'l')
      for at = #rest, 1, -1 do step('rPUSH', name, rest[at]) end
    end
  end

  return ways
end

return undo_elements

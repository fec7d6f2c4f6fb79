-- Draws chance and time once for a call. Each run repeats the `draws` of the runs before it, and adds its own. Otherwise an outcome that
-- makes the script run again would have to be drawn twice, and keys that are named after a draw would never be found.
-- `draws` has a packed name and value before each comma. They are escaped, because they also travel in an error.
local argument = require('argument')
local chance = {}

-- `policy` is that of `general.lua`.
function chance.open(run, policy)
  local sub, gsub, format, lower, byte = string.sub, string.gsub, string.format, string.lower, string.byte
  local option = argument.option
  local perform, drew = policy.perform, policy.drew
  local source, earlier, fresh, numbers = {}, {}, {}, {}
  for entry in string.gmatch(run.draws, '[^,]+') do
    local id, value = cmsgpack.unpack((gsub(entry, '%%(..)', function(digits) return string.char(tonumber(digits, 16)) end)))
    earlier[id] = value
  end

  local function record(id, value)
    fresh[#fresh + 1] = cmsgpack.pack(id, value)
    if drew then drew() end
    return value
  end

  -- The draws since the last call of this, in the form of `draws`.
  function source.take()
    local entries = fresh
    fresh = {}
    for at, entry in ipairs(entries) do entries[at] = gsub(entry, '%W', function(letter) return format('%%%02x', byte(letter)) end) .. ',' end
    return table.concat(entries)
  end

  -- An earlier script may have seeded the server's generator. So the token and the position make each call's seed its own.
  local function new_seed()
    local digest = redis.sha1hex(run.token .. run.position)
    local first = math.random(2 ^ 30) + tonumber(sub(digest, 1, 7), 16)
    local second = math.random(2 ^ 30) + tonumber(sub(digest, 8, 14), 16)
    return { first, second }
  end

  -- A number in [0, 1), by L'Ecuyer's combined generator. The server's own has seeds of only 31 bits, and other scripts share it.
  local state
  function source.random()
    state = state or earlier.seed or record('seed', new_seed())
    state[1], state[2] = state[1] * 40014 % 2147483563, state[2] * 40692 % 2147483399
    return (state[1] - state[2]) % 2147483562 / 2147483562
  end

  -- The clock of Redis 7.0 runs during a script, which may wait for it. So only the first readings are repeated, and it runs on from there.
  -- Only a run on copies records them, because weft repeats them only under the same locks (`copies/clocks.rs`).
  local readings, lag = 0, 0
  local function time(reply)
    if reply.err or not drew then return reply end
    local now = reply[1] * 1e6 + reply[2]
    readings = readings + 1
    if readings <= 16 then lag = now - (earlier['time' .. readings] or record('time' .. readings, now - lag)) end
    now = now - lag
    return { format('%d', (now - now % 1e6) / 1e6), format('%d', now % 1e6) }
  end

  -- The elements in the reply to a pick of `n` words, in either protocol. Each is a list with its value, if the reply has values.
  local function elements(reply, n)
    if n == 2 then return { { reply } } end
    local found, is_flat = {}, n == 4 and type(reply[1]) == 'string'
    for member in pairs(reply.set or {}) do found[#found + 1] = { member } end
    for at = 1, #reply, is_flat and 2 or 1 do
      found[#found + 1] = is_flat and { reply[at], reply[at + 1] } or n == 4 and reply[at] or { reply[at] }
    end
    return found
  end

  local function plain(value) return type(value) == 'table' and value.double or value end

  -- Removes the `chosen` members in place of one SPOP. By these two spellings, `copies/replay.rs` gives them its event.
  local function pop(key, chosen)
    for first = 1, #chosen, 1000 do
      local words = { first == 1 and 'sREM' or 'srEM', key, is_pop = true }
      for at = first, math.min(first + 999, #chosen) do words[#words + 1] = chosen[at][1] end
      perform('srem', words, #words, true)
    end
  end

  -- Whether the pick in `args` could still give `reply`. If so, SPOP removes those members.
  local function repeats(name, args, n, reply)
    local kind = sub(name, 1, 1)
    local test, length = kind == 'h' and 'hGET' or kind == 'z' and 'zSCORE' or kind .. 'ISMEMBER', kind == 'h' and 'hLEN' or kind .. 'CARD'
    local chosen = elements(reply, n)
    local is_possible = n == 2 or #chosen == math.abs(args[3]) or #chosen == perform(lower(length), { length, args[2] }, 2)
    -- It asks for every element, so that a partial copy gets them all at once.
    for _, element in ipairs(chosen) do
      local found = perform(lower(test), { test, args[2], element[1] }, 3)
      if not found or found == 0 or type(plain(found)) == 'table' or n == 4 and plain(found) ~= plain(element[2]) then is_possible = false end
    end
    if is_possible and name == 'spop' then pop(args[2], chosen) end
    return is_possible
  end

  -- Carries out TIME, or a command that picks elements of the client's `key`.
  function source.perform(name, args, n, writes, key)
    if name == 'time' then return time(redis.pcall(unpack(args, 1, n))) end
    local like = name .. ' ' .. n .. option(args, 3) .. option(args, 4) .. ' ' .. tostring(key)
    numbers[like] = (numbers[like] or 0) + 1
    local call = like .. ' ' .. numbers[like]
    local id, is_partial = call, policy.is_on_partial_copy and policy.is_on_partial_copy()
    while earlier[id] do
      -- While a set is a partial copy, weft itself keeps what it has drawn (`scripts/partial_copy/set.rs`).
      if is_partial and earlier[id].is_kept then return (perform(name, args, n, writes, call)) end
      if repeats(name, args, n, earlier[id].reply) then return earlier[id].reply end
      id = id .. '+'
    end
    local reply, is_answered = perform(name, args, n, writes, call)
    if reply and not reply.err and (is_answered or not is_partial) then
      record(id, { reply = reply, is_kept = is_partial and sub(name, 1, 1) == 's' and (tonumber(args[3]) or 1) >= 0 })
    end
    return reply
  end

  return source
end

return chance

-- Bounds the time and the memory of a run that may have made-up data (`scripts/sandbox/meter.rs`).
local argument = require('argument')
local meter = {}

-- Returns a budget of the steps and KiB in `terms`. `stop` ends the run.
function meter.open(terms, stop)
  local match = string.match
  local word, option = argument.word, argument.option
  local budget, steps, room = {}, tonumber(match(terms, '^%d+')), match(terms, ' (%d+)')
  -- Lua collects garbage when its memory has doubled. Sizes are in KiB.
  local ceiling, due = 2 * gcinfo() + room, 256
  local checked, lasted, system = nil, 0, rawget(_G, 'os')

  -- TIME stands still during a script since Redis 7.2, and `os.clock` came with 7.4.
  local function seconds()
    if system then return system.clock() end
    local time = redis.call('TIME')
    return time[1] + time[2] / 1e6
  end

  -- Takes `count` steps, and `bytes` outside Lua's memory. Returns whether the run may go on. Slow steps count by their time.
  function budget.spend(count, bytes)
    due, room = due - count, room - bytes / 1024
    if due < 0 then
      local now = seconds()
      local lasts = now - (checked or now)
      -- One slow stretch alone may have waited for a core.
      steps, due, checked, lasted = steps - math.max(math.min(lasts, lasted) * 2e5, 256 - due), 256, now, lasts
    end
    return steps > 0 and room > 0 and gcinfo() < ceiling
  end

  -- Adds `count` steps, up to `most`.
  function budget.grant(count, most)
    steps = math.min(steps + count, most or math.huge)
  end

  -- Spends what the words of a call take.
  function budget.spend_words(args, n)
    local bytes = 16 * n
    for index = 3, n do bytes = bytes + (type(args[index]) == 'string' and #args[index] or 0) end
    return budget.spend(20, bytes)
  end

  -- Spends what a call makes the server allocate for an offset, or for a negative count of picks.
  function budget.spend_numbers(name, args, n)
    local number = tonumber(args[3]) or 0
    if number < 0 and match(name, '^.rand') then return budget.spend(0, -64 * number) end
    local reach = name == 'setrange' and number or name == 'setbit' and number / 8 or 0
    for at = 3, name == 'bitfield' and n or 0 do
      local width, index = match(option(args, at), '^[iu](%d+)$'), match(option(args, at + 1), '^#(%d+)$')
      if width then reach = math.max(reach, (index and index * width or tonumber(word(args, at + 1)) or 0) / 8) end
    end
    return reach == 0 or budget.spend(0, math.max(reach - (tonumber(redis.pcall('STRLEN', args[2])) or reach), 0))
  end

  -- The script calls this in each loop and function.
  function budget.step()
    due = due - 1
    if (due < 0 or gcinfo() >= ceiling) and not budget.spend(0, 0) then error(stop()) end
  end

  -- The script calls this with the arguments of `string.rep`.
  function budget.repeated(text, times)
    local bytes = (times and #tostring(text) or 1) * (tonumber(times or text) or 0)
    if bytes > 65536 and not budget.spend(1, bytes) then error(stop()) end
  end

  return budget
end

return meter

-- Where the keys of each command are. `command::lua` defines the notation.
local argument, constant, options = require('argument'), require('constant'), require('options')
local shard = require('shard')
local rules = {}

-- The entry of the command `name` in `list`, which has ` Command=entry ` for each. A search for a capital letter is faster than one for the
-- space.
function rules.find(list, name)
  local _, at = string.find(list, string.upper(string.sub(name, 1, 1)) .. string.sub(name, 2) .. '=', 1, true)
  return at and string.match(list, '^%S*', at + 1)
end

-- The rule for a command that weft's table lacks, from the server's own description. A command gets one only if its keys are one range.
function rules.learn(run, name)
  local find, lower = string.find, string.lower
  local corrections = constant.corrected
  if corrections[name] then return corrections[name] end
  local row, flags = shard.describe(run, name), {}
  if not row or lower(row[1]) ~= name then return end
  if row[10] and #row[10] > 0 then return '>' end
  for _, flag in ipairs(row[3]) do flags[flag.ok or flag] = true end
  local first, last, step = row[4], row[5], row[6]
  if first < 1 or step < 1 or flags.movablekeys or find(name, '^ft%.') and not find(name, '^ft%.sug') then return '!' end
  return (flags.readonly and not flags.write and '~*r' or '*r') .. first .. ',' .. (last < 0 and last or last - first) .. ',' .. step
end

-- Calls `key` with the position of each key that `rule` finds, whether the command only reads it, and the letter of the right that it
-- needs. `look` is for `options.lua`. Returns true if the command has further keys.
function rules.each_key(run, rule, args, n, key, look)
  local match = string.match
  local word = argument.word
  for right, kind, first, last, step in string.gmatch(rule, '(%l?)(%l)(%d+),(%-?%d+),(%d+)') do
    local from, to = first + 1, last + 1
    if kind == 'n' or kind == 'm' then
      -- A node reads the count by atoi for its check of slots, before the command refuses `2.0`. Once Valkey 9.1 has found two slots
      -- there, it fails the scripts of all connections.
      local number = tonumber(match(tostring(word(args, from)), '^%s*([-+]?%d+)'))
      from, to = to, number and to + (number % 2 ^ 32 - 1) * step or 0
    elseif tonumber(last) < 0 then
      to = n + to
    else
      to = from + last
    end
    if to <= n then
      for index = from, to, step do key(index, kind == 's' or kind == 'm', right) end
    end
  end
  local kind = match(rule, '%u')
  if kind then
    return options.finders(run, args, n, key, look)[kind]()
  end
end

return rules

-- Notes the part of a large value that `command/touch.rs` names, where `undo.lua` has no shorter way.
-- luacheck: globals steps must_leave, read globals real option rights notes, ignore 211 231
local find, sub, match, gsub, format = string.find, string.sub, string.match, string.gsub, string.format
-- `spares` has the internal names of deleted values.
local spares, taken, redelivered = {}, {}, {}
-- The present command, its `n` words, and the type that it works on.
local command, args, n, kind

local function ask(...)
  local reply = real.pcall(...)
  if type(reply) ~= 'table' or not reply.err then return reply end
end

local function step(first, ...)
  steps[#steps + 1] = ... and { first, ... } or first
  return true
end

-- Whether the server has and allows a command. Without its commands, a way gives place to the whole value.
local function may(...)
  local is_known, is_allowed = pcall(real.acl_check_cmd, ...)
  return is_known and is_allowed
end

-- The argument at `index` as an integer, or `default`. A greater count would not come back from Lua in digits, and no value is that long.
local function integer(index, default)
  local number = tonumber(args[index])
  return number and number == number and math.floor(math.max(math.min(number, 2 ^ 48), -2 ^ 48)) or default
end

-- The position of the first word from `index` on that is not among `options`.
local function behind(options, index)
  while find(options, ' ' .. option(args, index) .. ' ', 1, true) do index = index + 1 end
  return index
end

-- A reply of names and values, as a table.
local function facts_in(info)
  local facts = {}
  for at = 1, #info, 2 do facts[type(info[at]) == 'table' and info[at].ok or info[at]] = info[at + 1] end
  return facts
end

local function facts_of(...) return facts_in(ask(...) or {}) end

-- A way notes one part of the key `name`. It returns true, or a function that needs the reply if the command succeeds. Otherwise only the
-- whole value serves, as it does for an unknown option. This makes the ways of one `family`, when a write first needs them.
local families = {}
local function ways_of(family)
  families[family] = families[family] or family == 'lists' and (function()
    -- @lists@
  end)() or family == 'streams' and (function()
    -- @streams@
  end)() or family == 'elements' and (function()
    -- @elements@
  end)() or family == 'consumers' and (function()
    -- @consumers@
  end)() or (function()
    -- @keys@
  end)()
  return families[family]
end

local function family_for(part, encoding)
  if kind == 'Hash' or kind == 'Set' then return encoding == 'hashtable' and 'elements' end
  if kind == 'SortedSet' then return encoding == 'skiplist' and 'elements' end
  if kind == 'Stream' then return encoding == 'stream' and ((part == 'Trim' or part == 'Named') and 'streams' or 'consumers') end
  if kind == 'List' then return encoding == 'quicklist' and ((part == 'Pop' or part == 'Range') and 'elements' or 'lists') end
  return 'keys'
end

-- Returns what the way for the command in `words` returns.
local function note(name, encoding, words, count, called, of, part, first, every)
  command, args, n, kind = called, words, count, of
  local family = family_for(part, encoding)
  local way = family and ways_of(family)[part]
  return way and way(name, first, every)
end

-- Deals with what the `dump` of a stream or of a module's value cannot restore. Returns whether it is a time series.
local function review(name, encoding, dump)
  if encoding == 'stream' and (real.REDIS_VERSION_NUM or 0) >= 0x080000 and find(rights, 'a', 1, true) then
    -- Redis 8 refuses its own DUMP of some trimmed streams. With an expiry in the past, this trial stores nothing.
    must_leave = must_leave or find(real.pcall('rESTORE', notes .. '-', 1, dump, 'ABSTTL').err or '', 'Bad data', 1, true)
  end
  local is_series = encoding ~= 'stream' and ask('tYPE', name).ok == 'TSDB-TYPE'
  if is_series then ways_of('keys').rules(name) end
  return is_series
end

local function take_back()
  -- @restore@
end

-- Called when the script has ended.
local function drop()
  for _, spare in ipairs(spares) do ask('uNLINK', spare) end
end

return { note = note, review = review, take_back = take_back, drop = drop }

-- Reads values for a computation, and writes nothing. Answers the server's versions, and for each key an array. It is empty if the key does
-- not exist. Otherwise it begins with a DUMP, or with commands. For an excerpt, these follow: the type, the length of the value, that of
-- the excerpt, the size of the value, the members that were drawn, and the nodes of a stream.
-- KEYS: the keys. ARGV: a word that hides the script from clients' MONITOR, the size of a small value, and for each key what
-- `txn/compute/fetch.rs` wants of it.
local values = require('values')

local LENGTHS = { string = 'STRLEN', list = 'LLEN', hash = 'HLEN', set = 'SCARD', zset = 'ZCARD', stream = 'XLEN' }
local at, small = 2, tonumber(ARGV[2])
local function word()
  at = at + 1
  return ARGV[at]
end
local function list(element)
  local elements = {}
  for index = 1, word() do elements[index] = element() end
  return elements
end

local function excerpt(key, size, part)
  local kind = redis.call('TYPE', key).ok
  -- Only its own server can read the value of a module. A placeholder has its time to live.
  if not LENGTHS[kind] then return size and { { { 'SET', '' } }, kind, 0, 0, size, {}, 0 } end
  local length = redis.call(LENGTHS[kind], key)
  size = size or kind == 'string' and length or 64 * length
  -- A string is cheap to copy, and most calls need all of it.
  if size <= (kind == 'string' and 8 or 1) * small or part.draws >= length then return end
  if (kind == 'list' or kind == 'zset') and part.first + part.last >= length then return end
  local commands, count = values.spell(key, kind, length, part)
  return count < length and { commands, kind, length, count, size, part.drawn, part.nodes or 0 }
end

local function fetch(key)
  local letters, first, last, draws = string.match(word(), '^(%l*) (%d+) (%d+) (%d+)$')
  local part = { has_groups = string.find(letters, 'g'), first = tonumber(first), last = tonumber(last), draws = tonumber(draws) }
  part.names = list(word)
  part.drawn = list(word)
  part.ranges = list(function() return list(word) end)
  if not string.find(letters, 'w') then
    local size = redis.pcall('MEMORY', 'USAGE', key)
    if not size then return {} end
    if type(size) ~= 'number' or size > small then
      -- Without the right to some command, the whole value serves.
      local is_made, made = pcall(excerpt, key, tonumber(size), part)
      if is_made and made then return made end
    end
  end
  if string.find(letters, 'c') then
    local is_spelt, commands = pcall(values.spell, key, redis.call('TYPE', key).ok)
    if is_spelt then return { commands } end
  end
  return { redis.pcall('DUMP', key) or nil }
end

local answers = { redis.REDIS_VERSION_NUM or 0, redis.VALKEY_VERSION_NUM or 0 }
for index, key in ipairs(KEYS) do answers[2 + index] = fetch(key) end
return answers

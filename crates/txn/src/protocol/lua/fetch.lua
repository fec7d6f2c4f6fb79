-- Reads values for a computation, and writes nothing. Answers the server's versions, and for each key an array. It begins with null if the
-- key does not exist, and else with a DUMP, or with commands. For a partial copy, these follow: the type, the length of the value, that of
-- the partial copy, the size of the value, the members that were drawn, and the nodes of a stream. Pages of scans may follow any other value.
-- KEYS: the keys. ARGV: a word that hides the script from clients' MONITOR, the size of a small value, and for each key what
-- `scripts/copy/fetch.rs` wants of it. That is one empty word at first.
local scans, values = require('scans'), require('values')

local at, small = 2, tonumber(ARGV[2])

-- The answer for a key that is large, or of which more is `wanted`.
local function fetch(key, size, wanted)
  local function word()
    at = at + 1
    return ARGV[at]
  end
  local function list(element)
    local elements = {}
    for index = 1, wanted == '' and 0 or word() do elements[index] = element() end
    return elements
  end
  local letters, first, last, draws = string.match(wanted == '' and ' 2 2 0' or wanted, '^(%l*) (%d+) (%d+) (%d+)$')
  local part = { has_groups = string.find(letters, 'g'), first = tonumber(first), last = tonumber(last), draws = tonumber(draws) }
  part.names = list(word)
  part.drawn = list(word)
  part.ranges = list(function() return list(word) end)
  local paged = list(word)

  local function partial_copy(bytes)
    local kind = redis.call('TYPE', key).ok
    local counter = ({ string = 'STRLEN', list = 'LLEN', hash = 'HLEN', set = 'SCARD', zset = 'ZCARD', stream = 'XLEN' })[kind]
    -- Only its own server can read the value of a module. A placeholder has its time to live.
    if not counter then return bytes and { { { 'SET', '' } }, kind, 0, 0, bytes, {}, 0 } end
    local length = redis.call(counter, key)
    bytes = bytes or kind == 'string' and length or 64 * length
    -- A string is cheap to copy, and most calls need all of it.
    if bytes <= (kind == 'string' and 8 or 1) * small or part.draws >= length then return end
    if (kind == 'list' or kind == 'zset') and part.first + part.last >= length then return end
    local commands, count = values.spell(key, kind, length, part)
    return count < length and { commands, kind, length, count, bytes, part.drawn, part.nodes or 0 }
  end
  if size and not string.find(letters, 'w') and (type(size) ~= 'number' or size > small) then
    -- Without the right to some command, the whole value serves.
    local is_made, made = pcall(partial_copy, tonumber(size))
    if is_made and made then return made end
  end

  -- Each scan gets all pages from its cursor on, for `scripts/sandbox/lua/lib/cursors.lua`.
  for index, packed in ipairs(paged) do
    local server, pages, scan, cursor, count = {}, {}, cmsgpack.unpack(packed)
    local name, _, pattern, options = cmsgpack.unpack(scan)
    repeat
      local page = scans.page({ name, key, cursor, 'MATCH', pattern, 'COUNT', count, unpack(options) }, 7 + #options, server)
      if page.err and not string.find(page.err, '^WRONGTYPE') then return { page } end
      pages[cursor] = page.err and { '0', {} } or page
      cursor = pages[cursor][1]
    until cursor == '0'
    paged[index] = cmsgpack.pack(scan, pages)
  end
  if string.find(letters, 'c') then
    local is_spelt, commands = pcall(values.spell, key, redis.call('TYPE', key).ok)
    if is_spelt then return { commands, paged } end
  end
  return { redis.pcall('DUMP', key), paged }
end

-- The size of a long hash or set, by a sample; nil for any other value, or without the rights.
local function estimate(key)
  local LONG, SAMPLES, ENTRY_BYTES = 4096, 3, 48
  local kind = redis.pcall('TYPE', key).ok
  local counter = kind == 'hash' and 'HLEN' or kind == 'set' and 'SCARD'
  local length = counter and tonumber(redis.pcall(counter, key))
  if not length or length <= LONG then return nil end
  local sample = kind == 'hash' and redis.pcall('HRANDFIELD', key, SAMPLES, 'WITHVALUES') or redis.pcall('SRANDMEMBER', key, SAMPLES)
  if sample.err then return nil end
  local bytes = 0
  for _, text in ipairs(sample) do bytes = bytes + #text end
  return length * (ENTRY_BYTES + math.ceil(bytes / SAMPLES))
end

-- While a hash table grows, MEMORY USAGE of Redis 7.0 walks over all buckets that have moved.
local measures_slowly = (redis.REDIS_VERSION_NUM or 0) < 0x070200
local answers = { redis.REDIS_VERSION_NUM or 0, redis.VALKEY_VERSION_NUM or 0, false }
for index = 1, #KEYS do
  at = at + 1
  local key, wanted = KEYS[index], ARGV[at]
  local size = measures_slowly and estimate(key) or redis.pcall('MEMORY', 'USAGE', key)
  local is_plain = wanted == '' and (not size or type(size) == 'number' and size <= small)
  answers[2 + index] = is_plain and { size and redis.pcall('DUMP', key) } or fetch(key, size, wanted)
end
return answers

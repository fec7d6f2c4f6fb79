-- Answers INFO's keyspace section without weft's internal keys, then what `standing` answers, and then 1 if the counts are exact.
-- Last come the keys that prepared transactions will write and that do not exist, if the call is for one database.
-- Only a list of all names finds locks whose record is lost. That would block the server for too long if the database is large.
-- ARGV: as in `lib/participants.lua`.
local participants = require('participants')

local LISTED_MAX = 20000
local counts, listed, found, exact = {}, {}, {}, 1
local only = tonumber(ARGV[1])
local absent = {}
participants.each(function(prefix, db)
  local count, is_held, is_unknown = participants.count_own(found, prefix, db)
  if only and count > 0 then
    participants.add_absent(absent, prefix)
  end
  if is_held and not listed[db] then
    -- KEYS may be renamed.
    local names = redis.call('DBSIZE') <= LISTED_MAX and redis.pcall('KEYS', '__weft:*')
    if names and not names.err then listed[db] = #names elseif is_unknown then exact = 0 end
  end
  counts[db] = listed[db] or (counts[db] or 0) + count
end)
-- INFO of Redis also counts the keys of slots that it is importing atomically, or has given away and not deleted yet. DBSIZE and KEYS do
-- not. Only a list of all names tells how many of the others expire.
local function expiring(size, at_most)
  local names = size <= LISTED_MAX and redis.pcall('KEYS', '*')
  if not names or names.err then return math.min(size, at_most) end
  local count = 0
  for _, name in ipairs(names) do
    local time = redis.pcall('PEXPIRETIME', name)
    if type(time) == 'number' and time >= 0 then count = count + 1 end
  end
  return count
end
local keyspace = string.gsub(redis.call('INFO', 'keyspace'), 'db(%d+):keys=(%d+),expires=(%d+)', function(db, keys, expires)
  db, keys, expires = tonumber(db), tonumber(keys), tonumber(expires)
  if only and db ~= only then return nil end
  if not only then redis.call('SELECT', db) end
  local size = redis.call('DBSIZE')
  if size < keys and expires > 0 then expires = expiring(size, expires) end
  return string.format('db%d:keys=%d,expires=%d', db, math.max(0, size - (counts[db] or 0)), expires)
end)
return { keyspace, found, exact, absent }

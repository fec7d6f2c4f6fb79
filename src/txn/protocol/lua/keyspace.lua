-- weft keyspace 2
-- Answers INFO's keyspace section without weft's internal keys, then what `standing` answers, and then 1 if the counts are exact.
-- Only a list of all names finds locks whose record is lost. That would block the server for too long if the database is large.
-- ARGV: as in `participants.lua`.
local LISTED_MAX = 20000
local counts, listed, found, exact = {}, {}, {}, 1
each_participant(function(prefix, db)
  local count, is_held, is_unknown = own(found, prefix, db)
  if is_held and not listed[db] then
    -- KEYS may be renamed.
    local names = redis.call('DBSIZE') <= LISTED_MAX and redis.pcall('KEYS', '__weft:*')
    if names and not names.err then listed[db] = #names elseif is_unknown then exact = 0 end
  end
  counts[db] = listed[db] or (counts[db] or 0) + count
end)
local keyspace = string.gsub(redis.call('INFO', 'keyspace'), 'db(%d+):keys=(%d+)', function(db, keys)
  return string.format('db%s:keys=%d', db, math.max(0, keys - (counts[tonumber(db)] or 0)))
end)
return { keyspace, found, exact }

-- Calls `visit` for the participants of this server where weft has keys, or for `all` participants, until it returns true. `visit` gets the
-- prefix of the participant's internal keys and the database. If a database has few keys, listing their names takes less time than asking
-- some thousand participants. Then only keys count whose names end like the pattern `ending`, if there is one.
--
-- ARGV: the connection's database, or nothing for all databases from 0 on; then the prefixes of the internal keys of all participants of a
-- database. A call that declares a key is for that participant alone.
local function each_participant(visit, all, ending)
  local only = tonumber(ARGV[1])
  if KEYS[1] then return visit(ARGV[2], only) end
  for db = only or 0, only or math.huge do
    -- Also the first one: an earlier call has ended in the last database.
    if not only and redis.pcall('SELECT', db).err then return end
    -- KEYS may be renamed.
    local names = not all and redis.call('DBSIZE') <= #ARGV[2] and redis.pcall('KEYS', '__weft:*' .. (ending or ''))
    if not names or names.err then
      for prefix in string.gmatch(ARGV[2], '%S+') do
        if visit(prefix, db) then return end
      end
    else
      local met = {}
      for _, key in ipairs(names) do
        local prefix = string.match(key, '^__weft:{%w+}') or '__weft:'
        if not met[prefix] and visit(prefix, db) then return end
        met[prefix] = true
      end
    end
  end
end

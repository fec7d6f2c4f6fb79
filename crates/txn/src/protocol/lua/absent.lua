-- Names the keys of this database that are locked exclusively and do not exist.
-- ARGV: nothing at a static shard. In a cluster, among how many keys it may search for the lock sets; at a larger node it names no key.
local participants = require('participants')

local lock_sets = { '__weft:g' }
if ARGV[1] then
  if redis.call('DBSIZE') > tonumber(ARGV[1]) then return {} end
  -- KEYS may be renamed, and its error has no elements.
  lock_sets = redis.pcall('KEYS', '__weft:{*}g')
end
local absent = {}
for _, lock_set in ipairs(lock_sets) do
  local prefix = string.match(lock_set, '^(__weft:{?%w*}?)g$')
  if prefix then participants.add_absent(absent, prefix, true) end
end
return absent

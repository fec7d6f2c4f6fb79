-- Names the keys of this server that list transactions, each after its database: lock sets, lists of holds, record indexes, and sets of the
-- resolved.
-- ARGV: as in `lib/participants.lua`.
local participants = require('participants')

local found = {}
participants.each(function(prefix, db)
  local lists = { prefix .. 'g', prefix .. 'h', prefix .. 'r', prefix .. 'k' }
  if redis.pcall('EXISTS', unpack(lists)) == 0 then return end
  for _, list in ipairs(lists) do
    if redis.pcall('EXISTS', list) == 1 then found[#found + 1] = { db, list } end
  end
end)
return found

-- Members of a set that expire, as in Redis 8.12. weft has no commands that give a member its expiry, so it moves such a set as a DUMP.
-- The sandbox uses this library too, so its command has the capitals that MONITOR hides.
local members = {}

-- Whether the server has such members. It complains about the number of arguments only for a command that it knows.
function members.may_expire()
  local is_known, problem = pcall(redis.acl_check_cmd, 'sTTL', 'key', 'MEMBERS', '1', 'member')
  return is_known or string.find(tostring(problem), 'number of arg', 1, true) ~= nil
end

-- Whether such a server says that none of `names` expires in the set `key`. Only an answer like that of HTTL for such fields counts.
function members.are_lasting(key, names)
  for from = 1, #names, 1000 do
    local count = math.min(#names - from + 1, 1000)
    local times = redis.pcall('sTTL', key, 'MEMBERS', count, unpack(names, from, from + count - 1))
    if type(times) ~= 'table' or #times < count then return false end
    for _, time in ipairs(times) do
      if time ~= -1 and time ~= -2 then return false end
    end
  end
  return true
end

return members

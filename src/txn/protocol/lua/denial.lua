-- The error with which this server would refuse to queue the command args[first..last] after MULTI, or nil. Called by a script, such a
-- command would only fail, beside others that have run. weft has checked the number of arguments. It depends on the server's version only
-- for ZRANK and ZREVRANK, and only Redis 8 checks it here.
local function denial(args, first, last)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(args, first, last < first + 4000 and last or first + 4000))
  if is_known and is_allowed then
    if last - first < 3 or redis.REDIS_VERSION_NUM >= 0x070200 or not string.find(string.lower(args[first]), '^zre?v?r?ank$') then return end
    return { err = "ERR wrong number of arguments for '" .. string.lower(args[first]) .. "' command" }
  end
  if is_known then return { err = "NOPERM this user has no permissions to run the '" .. string.lower(args[first]) .. "' command" } end
  return { err = "ERR unknown command '" .. args[first] .. "'" }
end

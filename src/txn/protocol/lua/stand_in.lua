-- The error for the command that begins at args[first], if `run_native` would call another one in its place that this user may not run.
-- The command then has to wait for memory, like any other that no script can run.
local function stand_in_denial(args, first)
  if redis.REDIS_VERSION_NUM >= 0x070200 then return end
  local name, key, may = string.lower(args[first]), args[first + 1], redis.acl_check_cmd
  local is_move = name == 'blmove' or name == 'brpoplpush'
  if (is_move or name == 'blpop' or name == 'brpop') and not may('BLMPOP', 0, 1, key, 'LEFT')
    or (is_move or name == 'bzpopmin' or name == 'bzpopmax') and not may('BZMPOP', 0, 1, key, 'MIN')
    or is_move and not (may('TYPE', key) and may(string.sub(name, 2), key, unpack(args, first + 2, first + (name == 'blmove' and 4 or 2)))) then
    return { err = "OOM command not allowed when used memory > 'maxmemory'." }
  end
end

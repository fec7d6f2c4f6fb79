-- What a server would refuse. After MULTI, a refused command aborts its transaction. In a script it only fails, beside others that have run.
local rights = {}

-- The error with which this server would refuse to queue the command args[first..last], or nil. weft has checked the number of arguments.
-- That depends on the server's version only for ZRANK and ZREVRANK, and only Redis 8 checks it here.
function rights.denial(args, first, last)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(args, first, last < first + 4000 and last or first + 4000))
  if is_known and is_allowed then
    if last - first < 3 or redis.REDIS_VERSION_NUM >= 0x070200 or not string.find(string.lower(args[first]), '^zre?v?r?ank$') then return end
    return { err = "ERR wrong number of arguments for '" .. string.lower(args[first]) .. "' command" }
  end
  if is_known then return { err = "NOPERM this user has no permissions to run the '" .. string.lower(args[first]) .. "' command" } end
  return { err = "ERR unknown command '" .. args[first] .. "'" }
end

-- The same for one of weft's own commands.
function rights.lack(name, ...)
  local _, is_allowed = pcall(redis.acl_check_cmd, name, ...)
  if is_allowed ~= true then
    return rights.denial({ name, ... }, 1, 1 + select('#', ...))
  end
end

-- The error for a command that a native commit needs (`txn/step/native.rs`), if this server would refuse one.
function rights.lack_for_native()
  local may, key = redis.acl_check_cmd, '__weft:'
  -- One pcall for all questions costs a third less. The server raises an error for a renamed command.
  local _, is_allowed = pcall(function()
    return may('WATCH', key) and may('GETRANGE', key, '0', '0') and may('MULTI') and may('SREM', key, '') and may('EXEC')
  end)
  if is_allowed == true then return end
  local lack = rights.lack
  return lack('WATCH', key) or lack('GETRANGE', key, '0', '0') or lack('MULTI') or lack('SREM', key, '') or lack('EXEC')
end

-- The bytes from offset `first` to offset `last` of the string at `key`, or the server's error. Either GETRANGE or GET will do, so that
-- locks can be released without one of them.
function rights.read(key, first, last)
  local text = redis.pcall('GETRANGE', key, first, last)
  if not text.err then return text end
  text = redis.pcall('GET', key) or ''
  return text.err and text or string.sub(text, first + 1, last + 1)
end

-- The error for the first command of a record's `batch` that this server would refuse, or nil.
function rights.batch_denial(batch)
  local denial = rights.denial
  for i = 1, #batch do
    local refusal = denial(batch[i], 2, #batch[i])
    if refusal then return refusal end
  end
end

-- The error for the command that begins at args[first], if `run_native` would call another one in its place that this user may not run.
-- The command then has to wait for memory, like any other that no script can run.
function rights.stand_in_denial(args, first)
  if redis.REDIS_VERSION_NUM >= 0x070200 then return end
  local name, key, may = string.lower(args[first]), args[first + 1], redis.acl_check_cmd
  local is_move = name == 'blmove' or name == 'brpoplpush'
  if (is_move or name == 'blpop' or name == 'brpop') and not may('BLMPOP', 0, 1, key, 'LEFT')
    or (is_move or name == 'bzpopmin' or name == 'bzpopmax') and not may('BZMPOP', 0, 1, key, 'MIN')
    or is_move and not (may('TYPE', key) and may(string.sub(name, 2), key, unpack(args, first + 2, first + (name == 'blmove' and 4 or 2)))) then
    return { err = "OOM command not allowed when used memory > 'maxmemory'." }
  end
end

return rights

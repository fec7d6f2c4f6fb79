-- What a server would refuse. After MULTI, a refused command aborts its transaction. In a script it only fails, beside others that have run.
--
-- A right can be revoked at any moment, and asking for one costs a third of a command. So the steps that end a transaction fall back on
-- another command if they can, and prepare and hold ask for the rights that remain:
--
-- - TIME, EXISTS, SADD, MSET, and HSET for shared locks: prepare and hold run them, and so fail by themselves.
-- - DEL, and HDEL for shared locks: they ask, and refuse. So does protect.
-- - MULTI: a step under a watch asks, because it would run although a key has changed.
-- - WATCH, GETRANGE, MULTI, SREM and EXEC: prepare asks if the commands run natively.
-- - WAIT: prepare asks if the shard has replicas, and the transaction has other participants.
-- - GET or GETRANGE, SREM or SMOVE: one of each pair is enough, and MSET can replace a fence's SET. protect always needs GET.
--
-- A native commit does not ask, because the server discards its MULTI. Only for clients' scripts does `recheck.lua` go before that MULTI.
local rights = {}

-- In a question about rights, this stands for all of weft's keys.
rights.ANY_KEY = '__weft:'

-- The server's error for a command that weft's user may not run.
function rights.forbidden(name)
  return { err = "NOPERM this user has no permissions to run the '" .. string.lower(name) .. "' command" }
end

-- Whether this server takes no option for the command `name`, unlike newer ones (`has_newer_arity` in `special.rs`).
function rights.lacks_option(name)
  if name == 'zrank' or name == 'zrevrank' then return redis.REDIS_VERSION_NUM < 0x070200 end
  return (name == 'move' or name == 'sismember') and (redis.VALKEY_VERSION_NUM or 0) < 0x090200
end

-- The error with which this server would refuse to queue the command args[first..last], or nil. weft has checked the number of arguments,
-- as far as all servers agree on it. Only Redis 8 checks it here.
function rights.denial(args, first, last)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(args, first, last < first + 4000 and last or first + 4000))
  if is_known and is_allowed then
    if last - first < 3 or not rights.lacks_option(string.lower(args[first])) then return end
    return { err = "ERR wrong number of arguments for '" .. string.lower(args[first]) .. "' command" }
  end
  if is_known then return rights.forbidden(args[first]) end
  return { err = "ERR unknown command '" .. args[first] .. "'" }
end

-- The same for one of weft's own commands.
function rights.check(name, ...)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, name, ...)
  if not is_known then return { err = "ERR unknown command '" .. name .. "'" } end
  if is_allowed then return end
  return rights.forbidden(name)
end

-- The error if the server has this command and forbids it, or nil. A commit waits for such a right, but not for a command that is missing.
function rights.check_known(name, ...)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, name, ...)
  if is_known and not is_allowed then return rights.forbidden(name) end
end

-- The same for the commands that clients' scripts may call. `called.rs` lists for each its name, its number of words, and a key.
function rights.check_called(called)
  for at = 1, #called, 3 do
    local words = { called[at] }
    for word = 2, called[at + 1] do words[word] = called[at + 2] end
    local denial = rights.check_known(unpack(words))
    if denial then return denial end
  end
end

-- Checks the rights that only some attempts need: WAIT if their votes have to reach replicas, and those for the `called` commands.
function rights.check_further(needs_wait, called)
  local denial = needs_wait and rights.check('WAIT', '0', '0')
  if denial then
    return { err = denial.err .. '; the shard has replicas, so grant +wait there, or set transactions.wait_replicas to 0' }
  end
  return rights.check_called(called)
end

-- Checks the rights that an attempt needs outside this script. `Needs` in `prepare.rs` explains the last three parameters.
function rights.check_attempt(is_held, is_native, is_get_missing, is_watched)
  -- If the server has refused the MULTI before this call, the client's watch has not been checked.
  if is_watched then
    local denial = rights.check('MULTI')
    if denial then return denial end
  end
  if is_get_missing then
    local denial = rights.check('GET', rights.ANY_KEY)
    if denial then return denial end
  end
  -- A question about a renamed command raises an error. One pcall for all questions costs a third less than one for each.
  if is_native then
    local _, has_all = pcall(rights.may_commit_natively)
    if has_all == true then return end
    return rights.native_commit_denial()
  end
  -- A hold has asked the remaining questions already.
  if is_held then return end
  local _, has_all = pcall(rights.may_release)
  if has_all == true then return end
  return rights.release_denial()
end

-- Whether commit and abort may delete the locks, read the record, and leave the lock set.
function rights.may_release()
  local may, key = redis.acl_check_cmd, rights.ANY_KEY
  return may('DEL', key) and may('GET', key) and may('SREM', key, '')
end

-- The error for the first of these that is impossible, or nil. GETRANGE can replace GET, and SMOVE can replace SREM.
function rights.release_denial()
  local check, key = rights.check, rights.ANY_KEY
  local cannot_read = check('GETRANGE', key, '0', '0') and check('GET', key)
  local cannot_leave = check('SMOVE', key, key, '') and check('SREM', key, '')
  return check('DEL', key) or cannot_read or cannot_leave
end

-- Whether the server allows the commands of a native commit (`txn/step/native.rs`). They also suffice for an abort.
function rights.may_commit_natively()
  local may, key = redis.acl_check_cmd, rights.ANY_KEY
  return may('DEL', key) and may('WATCH', key) and may('GETRANGE', key, '0', '0') and may('MULTI') and may('SREM', key, '')
    and may('EXEC')
end

-- The error for the first of these that it refuses.
function rights.native_commit_denial()
  local check, key = rights.check, rights.ANY_KEY
  return check('DEL', key) or check('WATCH', key) or check('GETRANGE', key, '0', '0') or check('MULTI') or check('SREM', key, '')
    or check('EXEC')
end

-- The bytes from offset `first` to offset `last` of the string at `key`, or the server's error. Either GETRANGE or GET will do, so that
-- locks can be released without one of them.
function rights.read(key, first, last)
  local text = redis.pcall('GETRANGE', key, first, last)
  if not text.err then return text end
  text = redis.pcall('GET', key) or ''
  if text.err then return text end
  return string.sub(text, first + 1, last + 1)
end

-- The error for the command that begins at args[first], if `commands.run_native` would call another one in its place that this user may
-- not run. The command then has to wait for memory, like any other that no script can run.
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

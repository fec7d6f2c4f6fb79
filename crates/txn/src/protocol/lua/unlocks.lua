-- unlock for a bundle of participants. Answers 1 for each participant whose locks it has released. It answers 0 and changes nothing where
-- tid has a record, or where the server refuses to tell.
-- ARGV: the packed fields below, then the packed parameters of `unlock` for each participant.
-- `is_intact`: tid has taken exactly the given locks, and has sent no prepare. If it `stays`, it has these and keeps others.
local locks = require('locks')
local try, decode = redis.pcall, cmsgpack.unpack
local tid, is_intact, stays = decode(ARGV[1])

-- The remaining parameters are tid's locks, of which the first ones are `exclusive`.
local function unlock(lock_set, holds, exclusive, ...)
  -- Whoever takes a lock away removes its owner from the lock set. So a member has all of its locks, and the only member has all locks.
  -- While a slot moves key by key, the server refuses a DEL unless it has all of the keys.
  local members = is_intact and not stays and try('SRANDMEMBER', lock_set, '2')
  if members and members[1] == tid and not members[2] then
    return type(try('DEL', lock_set, holds, ...)) == 'number'
  end
  local prefix = string.sub(lock_set, 1, -2)
  if try('EXISTS', prefix .. 't:' .. tid) ~= 0 then return false end
  local taken = { ... }
  if is_intact and redis.call(stays and 'SISMEMBER' or 'SREM', lock_set, tid) == 1 then
    if not stays then try('HDEL', holds, tid) end
    if exclusive > 0 then redis.call('DEL', unpack(taken, 1, exclusive)) end
    for i = exclusive + 1, #taken do redis.call('HDEL', taken[i], tid) end
    return true
  end
  return locks.unlock(taken, 1, #taken, prefix, tid)
end

local answers = {}
for at = 2, #ARGV do answers[at - 1] = unlock(decode(ARGV[at])) and 1 or 0 end
return answers

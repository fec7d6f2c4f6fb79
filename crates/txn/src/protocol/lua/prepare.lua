-- absent -> prepared: takes the locks and writes the record, or refuses and leaves nothing. `prepare.rs` builds the call.
-- KEYS: the client's keys and the lock set of the only participant; none for a bundle of slots.
-- ARGV: the packed fields of the attempt. Then for each participant: its packed fields, its packed `names` (`lib/locks.lua`), and the
-- `body` of its record, which follows the time.
-- Answers 'prepared' if all participants are. Otherwise it answers the refusal, or for a bundle the list of all answers.
local clock, conditions, locks = require('clock'), require('conditions'), require('locks')
local record, rights = require('record'), require('rights')
local args, decode = ARGV, cmsgpack.unpack
-- Times are in milliseconds. `Terms` in `protocol.rs`, and `Requires` and `Needs` in `prepare.rs` explain these fields.
local tid, start, lease, is_held, is_frequent, is_ordered, deadline, is_watched, is_native, doubts_get = decode(args[1])

-- No lock is taken that commit or abort could not release. A hold has asked for these rights already.
local now, stamp = clock.stamped(start)
if not now or not is_held and not redis.acl_check_cmd('DEL', '__weft:') then
  return rights.lack('TIME') or rights.lack('DEL', '__weft:')
end
-- If the server has refused the MULTI before this call, the watch has not been checked.
if is_watched then
  local _, is_allowed = pcall(redis.acl_check_cmd, 'MULTI')
  if is_allowed ~= true then
    return rights.lack('MULTI')
  end
end
if is_native or doubts_get then
  local denial = doubts_get and rights.lack('GET', '__weft:') or is_native and rights.lack_for_native()
  if denial then return denial end
end

local owner = string.format('%s %d', tid, now + lease)
-- The linker would define this anew in each turn of the loop.
local take = locks.take
local answers = nil

for at = 2, #args, 3 do
  -- The first command has `count` words from the offset `first` of the body. `later` has the same two numbers for each further command.
  -- Without a `first` no command needs a check, and without a `count` all need the thorough one. `probe` has the packed arguments of an
  -- MSET of the client's keys. `checks` are the conditions. 4,000 is `VALUES_MAX` in `fields.rs`.
  local lock_set, last_pair, last_blocker, count, first, later, probe, checks = decode(args[at])
  local names = last_blocker > 4000 and decode(args[at + 1]) or { decode(args[at + 1]) }
  local body = args[at + 2]
  local refusal = not stamp and { 'clock' }

  -- Whatever the server would refuse at commit must be found now.
  local is_allowed = count and (not probe or redis.acl_check_cmd('MSET', decode(probe)))
  for i = first and 0 or 1, later and #later / 8 or 0 do
    if i > 0 then count, first = struct.unpack('>I4I4', later, 8 * i - 7) end
    local _, verdict = pcall(redis.acl_check_cmd, select(2, cmsgpack.unpack_limit(body, count, first)))
    is_allowed = is_allowed and verdict == true
  end
  if not is_allowed then
    local batch = record.open(string.format('2p%d', now) .. body)
    refusal = rights.batch_denial(batch) or not KEYS[1] and { err = 'TRYAGAIN with declared keys' } or refusal
  end
  if #names > last_blocker and not is_held then
    refusal = rights.lack('HDEL', lock_set, tid) or refusal
  end

  if is_held or last_blocker > 4000 or redis.pcall('EXISTS', unpack(names, 1, last_blocker)) ~= 0 then
    refusal = refusal or locks.obstacle(lock_set, names, last_pair, last_blocker, tid, is_held)
  end
  -- Conditions come after the locks: while another transaction holds a key, the key may still change.
  if checks and not refusal then
    refusal, body = conditions.check(checks, body, now, deadline)
  end
  refusal = refusal or deadline and now > deadline.due and { 'late' }

  local failure = not refusal and take(lock_set, names, last_pair, last_blocker, tid, owner, is_held, '2p' .. stamp .. body)
  if failure then
    -- A hold releases its locks itself.
    if not is_held then
      local taken = locks.taken(names, last_pair, last_blocker)
      locks.unlock(taken, 1, #taken, locks.prefix(lock_set), tid)
    end
    -- These words tell weft that it needs no fence.
    local lack = rights.lack
    refusal = lack('SADD', lock_set, tid) or lack('MSET', lock_set, tid) or lack('HSET', lock_set, tid, '') or failure
  end

  if refusal then
    -- A record says more than any other refusal.
    local state = record.state_at(names[1])
    refusal = state and state ~= 'gone' and { state } or refusal
    if KEYS[1] then return refusal end
    answers = answers or {}
    answers[(at + 1) / 3] = refusal
    if is_ordered then break end
  else
    -- The record names the locks now, so the list of holds does not.
    if is_held then
      redis.pcall('HDEL', locks.prefix(lock_set) .. 'h', tid)
    end
    if is_frequent then
      locks.make_all_frequent(lock_set, names, last_pair, last_blocker)
    end
  end
end

if not answers then return 'prepared' end
for number = 1, is_ordered and next(answers) or (#args - 1) / 3 do answers[number] = answers[number] or 'prepared' end
return answers

-- gone or aborted -> committed, for a transaction that is committed elsewhere and whose record was lost here. A batch that must run
-- natively is prepared again instead, and commit follows.
-- KEYS: all keys of the step. ARGV: the packed fields below, the packed part, and the body of the record.
local clock, locks, parts, record, staged = require('clock'), require('locks'), require('parts'), require('record'), require('staged')
local tid, start, lease, _, is_frequent, kept_max, is_computed = cmsgpack.unpack(ARGV[1])
local part = { cmsgpack.unpack(ARGV[2]) }
-- A part that is too long for Lua's stack comes as one list.
if #part == 1 then part = part[1] end
local key = part[parts.RECORD]
local AGE_MAX = 10 * 60 * 1000

local found = record.outcome(redis.call('GET', key) or '')
if found[1] == 'committed' or found[1] == 'prepared' then return found end
local now = clock.now()
if now > start + AGE_MAX then return { 'clock' } end
local refusal = locks.check_keys(part, tid, false)
if refusal then return refusal end
-- A batch that was computed from values must not replace one that others may have written.
if is_computed then
  local prefix = parts.prefix(part)
  for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do
    local written = string.match(part[i], '^x:(.*)', #prefix + 1)
    if redis.call('EXISTS', part[i]) == 0 and redis.call('EXISTS', written) == 1 then return { 'exists' } end
  end
end

local text = record.PREPARED .. string.format('%d', now) .. ARGV[3]
local decoded = record.decode(text)
if staged.is_native(decoded.batch) then
  local owner = string.format('%s %d', tid, now + lease)
  local failure = locks.take(part, tid, owner, false, text)
  if failure then return failure end
  if is_frequent then locks.make_all_frequent(part) end
  return { 'prepared' }
end

local denial = staged.check_decoded_rights(decoded)
if denial then return denial end
local answer = staged.run_decoded(key, decoded, kept_max)
-- Locks may have outlived the lost record.
for i = parts.FIRST_PAIR, part[parts.LAST_PAIR], 2 do redis.call('DEL', part[i]) end
for i = part[parts.LAST_BLOCKER] + 1, #part do redis.call('HDEL', part[i], tid) end
redis.call('SREM', part[parts.LOCK_SET], tid)
record.enlist(key)
return answer

-- gone or aborted -> committed, for a transaction that is committed elsewhere and whose record was lost here. A batch that must run
-- natively is prepared again instead, and commit follows.
-- KEYS: all keys of the step. ARGV: as for prepare. If the batch `is_computed` from values, it must not replace one that others may have
-- written.
local clock, commands, locks, record = require('clock'), require('commands'), require('locks'), require('record')
local tid, start, lease, _, is_frequent, kept_max, is_computed = cmsgpack.unpack(ARGV[1])
local lock_set, last_pair, last_blocker = cmsgpack.unpack(ARGV[2])
local names = last_blocker > 4000 and cmsgpack.unpack(ARGV[3]) or { cmsgpack.unpack(ARGV[3]) }
local call, key, prefix = redis.call, names[1], locks.prefix(lock_set)

local found = record.outcome(call('GET', key) or '')
if found[1] == 'committed' or found[1] == 'prepared' then return found end
local now = clock.now()
if now > start + 600000 then return { 'clock' } end
local refusal = locks.rival(names, last_pair, last_blocker, tid, false)
if refusal then return refusal end
for i = 3, is_computed and last_pair or 0, 2 do
  local written = string.match(names[i], '^x:(.*)', #prefix + 1)
  if call('EXISTS', names[i]) == 0 and call('EXISTS', written) == 1 then return { 'exists' } end
end

local text = string.format('2p%d', now) .. ARGV[4]
local batch, proto, _, batch_at = record.open(text)
if commands.native_refusal(batch) then
  local failure = locks.take(lock_set, names, last_pair, last_blocker, tid, string.format('%s %d', tid, now + lease), false, text)
  if failure then return failure end
  if is_frequent then locks.make_all_frequent(lock_set, names, last_pair, last_blocker) end
  return { 'prepared' }
end

local replies = commands.apply(key, '2c' .. string.sub(text, 3, batch_at), proto, kept_max, batch)
-- Locks may have outlived the lost record.
for i = 3, last_pair, 2 do call('DEL', names[i]) end
for i = last_blocker + 1, #names do call('HDEL', names[i], tid) end
call('SREM', lock_set, tid)
record.enlist(key)
return { 'committed', replies }

-- gone or aborted -> committed, for a transaction that is committed elsewhere and whose record was lost here. A batch that must run
-- natively is prepared again instead, and commit follows.
-- KEYS: as for prepare. ARGV: the packed fields below, and the packed batch. If that `is_computed` from values, it must not replace one
-- that others may have written.
local clock, locks, record, steps = require('clock'), require('locks'), require('record'), require('steps')
local tid, prefix, exclusive, start, lease, is_frequent, about, kept_max, is_computed = cmsgpack.unpack(ARGV[1])
local batch, count = ARGV[2], (#KEYS - 2) / 3

local found = record.outcome(redis.call('GET', KEYS[1]) or '')
if found[1] == 'committed' or found[1] == 'prepared' then return found end
local now = clock.now()
if now > start + 600000 then return { 'clock' } end
local refusal = locks.conflict(KEYS, 2, 1 + count + exclusive, tid)
if refusal then return refusal end
for i = 1, is_computed and exclusive or 0 do
  if redis.call('EXISTS', KEYS[1 + i]) == 0 and redis.call('EXISTS', KEYS[1 + 2 * count + i]) == 1 then return { 'exists' } end
end

local text, own = string.format('2p%d', now) .. about .. batch, locks.taken(KEYS, exclusive)
table.insert(own, 1, KEYS[1])
for i = 2 + 2 * count, #KEYS do own[#own + 1] = KEYS[i] end
local replies = steps.commit(own, prefix, exclusive, tid, text, kept_max)
if replies then return { 'committed', replies } end
locks.take(KEYS, exclusive, tid, string.format('%d', now + lease), text)
if is_frequent then locks.make_all_frequent(KEYS, exclusive) end
return { 'prepared' }

-- weft reapply 2
-- gone or aborted -> committed, for a transaction that is committed elsewhere and whose record was lost here. A batch that must run
-- natively is prepared again instead: commit follows. KEYS: as for prepare. ARGV: as for prepare, then the maximum size of the kept
-- replies, then 1 if the batch must not replace a value that others may have written.
local text, tid, start, modes, rest = redis.call('GET', KEYS[1]) or '', ARGV[1], ARGV[2], ARGV[4], ARGV[5]
local state = STATES[string.sub(text, 1, 2)]
if state == 'committed' then return committed(text) end
if state == 'prepared' then return { state } end

local now = clock()
if now > start + 600000 then return { 'clock', now } end

local count, exclusive = #modes, #string.match(modes, '^[^s]*')
for i = 2, 1 + count + exclusive do
  local refusal = held(KEYS[i], tid)
  if refusal then return refusal end
end
for i = 1, ARGV[7] == '1' and exclusive or 0 do
  if redis.call('EXISTS', KEYS[1 + i]) == 0 and redis.call('EXISTS', KEYS[1 + 2 * count + i]) == 1 then return { 'exists' } end
end
local at = 17 + string.sub(rest, 10, 17)
local commands, is_native = unpacked(rest, at)
if is_native then return stage(count, exclusive, now) end
local about = string.format('%d', now) .. string.sub(rest, 1, at)
close(KEYS[1], about)
local replies = carry_out(commands, string.sub(rest, 1, 1))
release(tid, 1 + exclusive, 2 + count + exclusive, 1 + 2 * count)
return finish(KEYS[1], about, replies, ARGV[6], KEYS[#KEYS])

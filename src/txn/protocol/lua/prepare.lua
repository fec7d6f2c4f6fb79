-- weft prepare 2
-- absent -> prepared: takes the locks and writes the record, or refuses and writes nothing.
--
-- KEYS: the record, the x-locks of all keys, their s-locks, the keys, the gate. Each time the exclusive ones come first, so that keys that
-- are checked or taken together are adjacent.
--
-- ARGV: tid, its start, lease, a mode for each key, and the record's text after the time. A mode is 'x' exclusive, 'n' exclusive and the
-- key must not exist, or 's' shared. One more argument says that tid holds the locks already; then none of them may have been taken away.
local count, exclusive = #ARGV[4], #string.match(ARGV[4], '^[^s]*')
if ARGV[6] and not owned(count, exclusive) then return { 'gone' } end
local refusal, now = obstacle(count, exclusive, ARGV[6])
-- A prepare without a script may have been refused before, and have left tid in the gate.
if refusal and not ARGV[6] and refusal[1] ~= 'prepared' then redis.call('SREM', KEYS[#KEYS], ARGV[1]) end
if refusal then return refusal end
if ARGV[6] then redis.pcall('HDEL', string.sub(KEYS[#KEYS], 1, -2) .. 'h', ARGV[1]) end
return stage(count, exclusive, now)

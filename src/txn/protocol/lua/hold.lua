-- weft hold 2
-- Takes the locks that prepare would take and writes no record, or refuses and writes nothing. KEYS and ARGV: as for prepare, without the
-- record's text. One more argument renews the lease, if tid still has all of the locks.
local count, exclusive = #ARGV[4], #string.match(ARGV[4], '^[^s]*')
if ARGV[5] and not owned(count, exclusive) then return { 'gone' } end
local refusal, now = obstacle(count, exclusive, ARGV[5])
if refusal then return refusal end
take({}, count, exclusive, now)
-- The list of holds names the locks, so that `own.lua` can count them.
local taken = {}
for i = 1, count do taken[i] = KEYS[i <= exclusive and 1 + i or 1 + count + i] end
redis.pcall('HSET', string.sub(KEYS[#KEYS], 1, -2) .. 'h', ARGV[1], cmsgpack.pack(taken))
return { 'held' }

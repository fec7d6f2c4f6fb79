-- weft preparewatched 2
-- prepare, for a client that watches some of the keys. EXEC has consumed its watch by now. So if a lock blocks it, tid takes shared locks
-- on the watched keys. The answer then names the lock, followed by the owners of x-locks on watched keys: see `watching.lua`.
--
-- KEYS and ARGV: as for prepare. One more argument has a letter for each key: 'w' if it is watched.
local count, exclusive = #ARGV[4], #string.match(ARGV[4], '^[^s]*')
local refusal, now = obstacle(count, exclusive)
if not refusal then return stage(count, exclusive, now) end
-- A flush has closed the participant: here its door counts as a lock like any other.
if refusal[1] == 'gone' then refusal = held(KEYS[0], ARGV[1]) end
if not refusal.err then return refusal end
return share(refusal, ARGV[1], ARGV[3], ARGV[6], 1)

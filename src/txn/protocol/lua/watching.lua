-- weft watching 2
-- guarded, for a client that watches keys. EXEC has consumed its watch by now. So if a lock blocks it, tid takes shared locks on the
-- watched keys: nothing changes them before the client watches them again. An x-lock on one of them belongs to a transaction that may still
-- write it. The answer names the owners of such locks after the answer of guarded.
--
-- KEYS begin with the x-locks of all keys. ARGV begins with three words: tid, its lease, and a letter for each key, 'w' if it is watched.
local first, own, lease, watched = 1, string.match(ARGV[1], '^(%S+) (%d+) (.*)$')
local function refused(refusal) return share(refusal, own, lease, watched, 0) end

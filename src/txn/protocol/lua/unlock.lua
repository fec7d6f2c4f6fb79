-- weft unlock 2
-- Deletes the locks of tid if it has no prepared record here; the record stays as it is. Answers the number of deleted locks, and the
-- record as inspect does. Locks and record are written and deleted together, so such a lock means that the record was lost. A record of
-- another format version is left alone. If the list of holds names the locks of tid, all of them go at once.
--
-- KEYS: as for prepare, for any of the keys that tid may have locked. ARGV: tid.
local record, tid, count = KEYS[1], ARGV[1], 0
local state = state_of(record)
if state and state ~= 'prepared' then
  redis.call('SREM', KEYS[#KEYS], tid)
  local holds = string.sub(KEYS[#KEYS], 1, -2) .. 'h'
  local listed = redis.pcall('HGET', holds, tid)
  local locks, first, last = KEYS, 2, 1 + (#KEYS - 2) / 3 * 2
  if type(listed) == 'string' then
    locks = cmsgpack.unpack(listed)
    first, last = 1, #locks
    redis.call('HDEL', holds, tid)
  end
  for i = first, last do
    local kind = redis.pcall('TYPE', locks[i]).ok
    if kind == 'string' and string.match(redis.call('GET', locks[i]), '^%S+') == tid then count = count + redis.call('DEL', locks[i]) end
    if kind == 'hash' then count = count + redis.call('HDEL', locks[i], tid) end
  end
end
return { count, describe(record) }

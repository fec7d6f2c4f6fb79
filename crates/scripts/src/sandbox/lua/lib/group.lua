-- Bounds the time and the memory that the calls of a group take together (`copies/group.rs`). They run in one MULTI, and share their
-- budget through a key that weft deletes at its end. A call is not interrupted here, so a group may exceed the budget by one call.
local shard = require('shard')
local group = {}

-- The text of a `section` of INFO. It is empty if weft may not ask.
function group.info(section)
  return shard.may('INFO', section) and shard.ask('iNFO', section) or ''
end

-- The server's CPU time, which does not depend on the load of its machine. `os.clock` came with Redis 7.4, and TIME stands still during a
-- MULTI since 7.2.
function group.seconds()
  local system = rawget(_G, 'os')
  if system then return system.clock() end
  local in_kernel, in_user = string.match(group.info('cpu'), 'sys:([%d.]+)%s+used_cpu_user:([%d.]+)')
  if in_user then return in_kernel + in_user end
  local time = shard.ask('tIME') or { 0, 0 }
  return time[1] + time[2] / 1e6
end

-- The server's memory, with the copies and the replies so far.
function group.bytes()
  return tonumber(string.match(group.info('memory'), 'used_memory:(%d+)')) or 0
end

-- Whether the earlier calls have left room for this one. It takes time to fill memory, so that is read only once in `INTERVAL` seconds.
function group.has_room(run)
  local SECONDS_MAX, BYTES_MAX, INTERVAL = 0.03, 4194304, 0.001
  local key, now = run.notes .. '+', group.seconds()
  local saved = run.position ~= '0' and shard.ask('GET', key)
  if not saved then
    shard.ask('SET', key, cmsgpack.pack(now + INTERVAL, now + SECONDS_MAX, group.bytes() + BYTES_MAX))
    return true
  end
  local due, deadline, ceiling = cmsgpack.unpack(saved)
  if now < due then return true end
  if now >= deadline or group.bytes() > ceiling then return false end
  shard.ask('SET', key, cmsgpack.pack(now + INTERVAL, deadline, ceiling))
  return true
end

return group

-- Tells the wefts that listen to this server's keyspace notifications where the writes of a run begin, and whether they stay. These wefts
-- hold the notifications back until then (`crates/shards/src/upstream/feed/subscriber/notice.rs`).
local constant, shard = require('constant'), require('shard')
local undo_events = {}

function undo_events.announce(channel, text)
  redis.set_repl(redis.REPL_NONE)
  local receivers = shard.ask('pUBLISH', channel, text)
  redis.set_repl(redis.REPL_ALL)
  return receivers
end

-- Called before the first write. Returns the function `note` of `undo.lua`, wrapped so that it collects the written keys.
function undo_events.begin(run, note)
  -- The nodes of a cluster pass each message on, so each has a channel of its own.
  local affinity = constant.affinity
  local node = affinity.allows_rules and '' or shard.ask('cLUSTER', 'MYID')
  local channel = node and constant.markers .. 'undo:' .. node
  local counted = channel and shard.ask('pUBSUB', 'NUMSUB', channel)
  if not counted or counted[2] == 0 then return note end
  -- If subscribers would hear of an undo, the script has to run on copies.
  if not undo_events.announce(channel, 'begin') then return function() return false end end
  local written = {}
  run.undo_channel, run.written = channel, written
  return function(args, n, names, from, to, command, ...)
    -- HEXPIRE, HGETEX and their relatives.
    local expires_fields = string.find(command, '^h.*ex') ~= nil
    for index = from, to do written[names[index]] = written[names[index]] or expires_fields end
    return note(args, n, names, from, to, command, ...)
  end
end

-- Called after the undo. The notice is a RESP array. For each written key it has its name, whether it exists now, and whether the script
-- has set an expiry of its fields.
function undo_events.undone(run)
  local entries = {}
  for name, expires_fields in pairs(run.written) do
    local flags = string.format(':%d\r\n:%d\r\n', shard.ask('eXISTS', name) or 0, expires_fields and 1 or 0)
    entries[#entries + 1] = '$' .. #name .. '\r\n' .. name .. '\r\n' .. flags
  end
  undo_events.announce(run.undo_channel, '*' .. 3 * #entries .. '\r\n' .. table.concat(entries))
  run.undo_channel = nil
end

return undo_events

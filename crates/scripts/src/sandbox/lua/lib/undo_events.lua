-- Tells the wefts that listen to this server's keyspace notifications where the writes of a run begin, and whether they stay. These wefts
-- hold the notifications back until then (`crates/shards/src/upstream/feed/subscriber/undo.rs`).
local constant, shard = require('constant'), require('shard')
local undo_events = {}

function undo_events.announce(channel, text)
  redis.set_repl(redis.REPL_NONE)
  local receivers = shard.ask('pUBLISH', channel, text)
  redis.set_repl(redis.REPL_ALL)
  return receivers
end

-- Called before the first write. Returns false if a weft listens and cannot be told.
function undo_events.begin(run)
  -- The nodes of a cluster pass each message on, so each has a channel of its own.
  local affinity = constant.affinity
  local node = affinity.allows_rules and '' or shard.ask('cLUSTER', 'MYID')
  local channel = node and constant.markers .. 'undo:' .. node
  local counted = channel and shard.ask('pUBSUB', 'NUMSUB', channel)
  if not counted or counted[2] == 0 then return true end
  run.undo_channel = undo_events.announce(channel, 'begin') and channel
  return run.undo_channel
end

-- Called after the last write or its undo. The `outcome` is 'kept' or 'undone'.
function undo_events.finish(run, outcome)
  undo_events.announce(run.undo_channel, outcome)
  run.undo_channel = nil
end

return undo_events

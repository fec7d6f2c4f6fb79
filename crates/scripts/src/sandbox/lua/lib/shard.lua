-- Commands that the sandbox sends for its own purposes.
local shard = {}

-- The reply to a command, or nil if that is an error.
function shard.ask(...)
  local reply = redis.pcall(...)
  if type(reply) ~= 'table' or not reply.err then return reply end
end

-- Whether the server has and allows a command.
function shard.may(...)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, ...)
  return is_known and is_allowed
end

-- A reply of names and values, as a table.
function shard.facts_in(info)
  local facts = {}
  for at = 1, #info, 2 do facts[type(info[at]) == 'table' and info[at].ok or info[at]] = info[at + 1] end
  return facts
end

-- The same for the reply to a command. The table is empty after an error.
function shard.facts_of(...)
  return shard.facts_in(shard.ask(...) or {})
end

-- Whether a copy of the whole value costs more than a few more commands.
function shard.is_large(name)
  return (tonumber(redis.pcall('mEMORY', 'USAGE', name)) or 0) > 16384
end

-- The elements that SORT would find in the key `name`.
function shard.sortable(name)
  local kind = redis.call('TYPE', name).ok
  local reply = kind == 'list' and redis.call('LRANGE', name, 0, -1) or kind == 'set' and redis.call('SMEMBERS', name)
    or kind == 'zset' and redis.call('ZRANGE', name, 0, -1) or {}
  if not reply.set then return reply end
  -- The script has chosen RESP3.
  local members = {}
  for member in pairs(reply.set) do members[#members + 1] = member end
  return members
end

-- The server's description of the command `name`, in RESP2.
function shard.describe(run, name)
  redis.setresp(2)
  local row = redis.pcall('cOMMAND', 'INFO', name)[1]
  if run.resp == 3 then redis.setresp(3) end
  return row
end

return shard

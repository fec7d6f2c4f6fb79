-- Moves tid from the gate to the ledger beside it. The ledger is the set of the transactions whose records here are
-- closed and not yet forgotten. Only the count of the users' keys depends on it. So it is not declared: while a slot moves key by key, the
-- ledger may be at another node, and then it misses this record. The server refuses SMOVE then. An importing node would take SADD, and
-- that second ledger would make MIGRATE of the first one fail.
local function enter(tid, gate)
  local ledger = string.sub(gate, 1, -2) .. 'r'
  local moved = redis.pcall('SMOVE', gate, ledger, tid)
  if moved == 0 then redis.pcall('SADD', ledger, tid) elseif moved ~= 1 then redis.call('SREM', gate, tid) end
end

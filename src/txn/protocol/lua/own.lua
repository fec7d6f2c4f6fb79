-- The number of weft's internal keys at a participant. The gate names the prepared transactions. Each has a record, an x-lock for each key
-- that it will write, and a part in the s-locks of the others. The ledger names the other records. One participant stores the texts of
-- clients' scripts. Adds to `found` what `look` does.
--
-- The list of holds names the locks of transactions without a record. The second result is true if the gate names such a transaction. The
-- third is true if the list lacks it: its record may be lost, and the number lacks its locks.
local function own(found, prefix, db)
  local gate, ledger = prefix .. 'g', prefix .. 'r'
  local count = redis.pcall('EXISTS', gate, ledger, prefix .. 'h', prefix .. 'k', prefix .. 'm', prefix .. 'o', prefix .. 'u',
    prefix .. 'x:' .. prefix, prefix .. 'l:loaded', prefix .. 'l:run')
  if type(count) == 'table' then found[#found + 1] = string.format('%d %s', db, prefix) end
  if count == 0 or type(count) == 'table' then return 0 end
  -- The turns are counted above. A cache may have evicted either them or the ledger.
  count = count + redis.call('SCARD', ledger) - redis.call('SISMEMBER', ledger, 'u')
  local counted, is_held, is_unknown = {}, false, false
  for _, tid in ipairs(redis.call('SMEMBERS', gate)) do
    local record = prefix .. 't:' .. tid
    if state_of(record) == 'prepared' then
      found[#found + 1] = string.format('%d %s %s', db, prefix, tid)
      local about = cmsgpack.unpack(redis.call('GETRANGE', record, 32, 31 + redis.call('GETRANGE', record, 24, 31)))
      local modes, keys = about[4], about[5]
      count = count + 1
      for i = 1, #keys do
        local lock = prefix .. (string.sub(modes, i, i) == 's' and 's:' or 'x:') .. keys[i]
        if not counted[lock] then counted[lock], count = true, count + 1 end
      end
    else
      is_held, is_unknown = true, is_unknown or redis.call('HEXISTS', prefix .. 'h', tid) == 0
    end
  end
  local holds = is_held and redis.pcall('HGETALL', prefix .. 'h') or {}
  for i = 2, #holds, 2 do
    for _, lock in ipairs(cmsgpack.unpack(holds[i])) do
      if not counted[lock] then counted[lock], count = true, count + redis.call('EXISTS', lock) end
    end
  end
  return count, is_held, is_unknown
end

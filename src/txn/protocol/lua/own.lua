-- The number of weft's internal keys at a participant. The gate names the prepared transactions. Each has a record, an x-lock for each key
-- that it will write, and a part in the s-locks of the others. The ledger names the other records. One participant stores the texts of
-- clients' scripts. Adds to `found` what `look` does.
--
-- The second result is true if the gate names a transaction without a record. It may hold locks, and the number lacks them.
local function own(found, prefix, db)
  local gate, ledger = prefix .. 'g', prefix .. 'r'
  local count = redis.pcall('EXISTS', gate, ledger, prefix .. 'x:' .. prefix, prefix .. 'l:loaded', prefix .. 'l:run')
  if type(count) == 'table' then found[#found + 1] = string.format('%d %s', db, prefix) end
  if count == 0 or type(count) == 'table' then return 0 end
  count = count + redis.call('SCARD', ledger)
  local shared, is_held = {}, false
  for _, tid in ipairs(redis.call('SMEMBERS', gate)) do
    local record = prefix .. 't:' .. tid
    if state_of(record) == 'prepared' then
      found[#found + 1] = string.format('%d %s %s', db, prefix, tid)
      local about = cmsgpack.unpack(redis.call('GETRANGE', record, 32, 31 + redis.call('GETRANGE', record, 24, 31)))
      local modes, keys = about[4], about[5]
      count = count + 1 + #string.match(modes, '^[^s]*')
      for i = 1, #keys do
        if string.sub(modes, i, i) == 's' and not shared[keys[i]] then shared[keys[i]], count = true, count + 1 end
      end
    else
      is_held = true
    end
  end
  return count, is_held
end

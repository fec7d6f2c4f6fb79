-- Runs a script as a link of a chain, unless a lock is in its way or an earlier link has not run. The script's text follows as the argument.
-- The script sees neither the last of KEYS, nor the last of ARGV, which has these fields:
-- - `count`: the number of those KEYS. They are the gate if the transaction `tid` holds the keys, then the locks, and then the baton.
-- - `awaited`, `passed`: the baton's value before and after this link. Empty if no link is there.
-- - `db`: the baton's database, if the script may select another one.
-- - `token`: the answer if the script does not run. A minus follows it if `tid` has lost its keys.
-- MONITOR hides calls that are spelt like these.
-- luacheck: globals KEYS
return (function(script)
  local call, last = redis.pcall, #KEYS
  -- A call without keys only brings the text.
  if last == 0 then return end
  local count, tid, awaited, passed, db, token = string.match(table.remove(ARGV), '^(%d+) (%S*) (%S*) (%S*) (%d*) (%S+)$')
  local first, baton = last - count + 1, KEYS[last]
  if awaited ~= '' and call('gET', baton) ~= awaited then return { ok = token } end
  if tid ~= '' and call('sISMEMBER', KEYS[first], tid) ~= 1 then return { ok = token .. '-' } end
  local locks = tid == '' and first or first + 1
  if locks < last and call('eXISTS', unpack(KEYS, locks, last - 1)) ~= 0 then return { ok = token } end
  for index = last, first, -1 do KEYS[index] = nil end
  local reply = script()
  local failure = type(reply) == 'table' and rawget(reply, 'err')
  -- The server's own NOSCRIPT says that nothing has run, so the script's gets a mark.
  if type(failure) == 'string' and string.find(failure, '^%-?NOSCRIPT') then
    return { err = (string.gsub(failure, 'NOSCRIPT', '%0 ' .. token, 1)) }
  end
  -- The baton is written last: after its first write, a script cannot be killed, and a full server lets it write more.
  if passed ~= '' and not failure then
    if db ~= '' then call('sELECT', db) end
    call('sET', baton, passed)
  end
  return reply
end)

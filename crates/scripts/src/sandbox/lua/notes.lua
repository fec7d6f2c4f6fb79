#!lua flags=allow-oom
-- Returns and deletes the notes of a run on copies, and deletes the copies of the keys that it lacked, which it may have created. The note
-- of a key that counted as absent gets what the script has left there. KEYS: the notes.
-- It keeps to one slot and ends with a call on a key, so it also serves as the reminder of `txn/protocol/migration_guard.rs`.
local notes = redis.call('LRANGE', KEYS[1], '0', '-1')
for index = 1, #notes, 3 do
  local guess = notes[index] == 'need' and string.sub(notes[index + 2], 2)
  if guess and guess ~= 'e' then
    local copy = KEYS[1] .. ':' .. notes[index + 1]
    local payload = guess == 'a' and redis.call('DUMP', copy)
    if payload then notes[index + 2] = notes[index + 2] .. string.format('%d ', math.max(redis.call('PEXPIRETIME', copy), 0)) .. payload end
    redis.call('UNLINK', copy)
  elseif notes[index] == 'stop' then
    -- The garbage of this run would raise the next one's ceiling.
    collectgarbage()
  end
end
redis.call('UNLINK', KEYS[1])
return notes

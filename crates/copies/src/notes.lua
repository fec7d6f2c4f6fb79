#!lua flags=allow-oom
-- Returns and deletes the notes of a run on copies, and deletes the copies of the keys that it lacked, which it may have created. The note
-- of a key that counted as absent gets what the script has left there. KEYS: the notes.
-- It keeps to one slot and ends with a call on a key, so it also serves as the reminder of `txn/protocol/migration_guard.rs`.
local notes = redis.call('LRANGE', KEYS[1], '0', '-1')
local copies, positions = {}, {}
for index = 1, #notes, 3 do
  if notes[index] == 'need' and string.sub(notes[index + 2], 2) ~= 'e' then
    copies[#copies + 1] = KEYS[1] .. ':' .. notes[index + 1]
    positions[#copies] = index + 2
  elseif notes[index] == 'stop' then
    -- The garbage of this run would raise the next one's ceiling.
    collectgarbage()
  end
end
for first = 1, #copies, 100 do
  local last = math.min(first + 99, #copies)
  -- Most of these keys were only read, and have no copy. An error counts as a copy: a slot that moves takes only one key at a time.
  if redis.pcall('EXISTS', unpack(copies, first, last)) ~= 0 then
    for index = first, last do
      local copy, at = copies[index], positions[index]
      local payload = string.sub(notes[at], 2) == 'a' and redis.call('DUMP', copy)
      if payload then notes[at] = notes[at] .. string.format('%d ', math.max(redis.call('PEXPIRETIME', copy), 0)) .. payload end
      redis.call('UNLINK', copy)
    end
  end
end
redis.call('UNLINK', KEYS[1])
return notes

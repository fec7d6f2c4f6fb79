-- Goes before a user's script that runs outside MULTI, and checks the locks. The last of KEYS are the locks. The first of ARGV holds their
-- number and the token that marks weft's own answer. The script sees neither.
do
  local locks, token = string.match(table.remove(ARGV, 1), '^(%d+) (%x+)$')
  for index = #KEYS, #KEYS - locks + 1, -1 do
    if redis.call('EXISTS', KEYS[index]) == 1 then return { err = 'WEFTLOCKED ' .. token } end
    KEYS[index] = nil
  end
end

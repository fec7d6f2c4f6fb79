-- Returns and deletes the notes of a script, and deletes the copies of undeclared keys, which the script may have created. The note of a key
-- that counted as absent gets what the script has left there. KEYS: the notes. ARGV: the prefix of the copies' names, a random number.
local notes = redis.call('LRANGE', KEYS[1], 0, -1)
for index = 1, #notes, 3 do
  if notes[index] == 'key' then
    local copy = ARGV[1] .. notes[index + 1]
    local payload = notes[index + 2] == '' and redis.call('DUMP', copy)
    if payload then notes[index + 2] = string.format('%d ', math.max(redis.call('PEXPIRETIME', copy), 0)) .. payload end
    redis.call('UNLINK', copy)
  end
end
redis.call('UNLINK', KEYS[1])
-- All runs of a script have the same seed. Later scripts must not continue that sequence twice.
math.randomseed(ARGV[2])
return notes

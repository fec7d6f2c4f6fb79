-- Gives the turn at a chore to the caller, unless another one has it. Answers 1 or 0, and the note.
-- KEYS and ARGV: as in `lib/turns.lua`, and perhaps a new note. Without any argument, it deletes the turns.
local clock, turns = require('clock'), require('turns')

if #ARGV == 0 then return redis.call('DEL', KEYS[1]) + redis.call('SREM', KEYS[2], 'u') end
local now = clock.now()
local is_free, note = turns.whose(now)
if is_free == 0 then return { 0, note } end
redis.call('HSET', KEYS[1], ARGV[1], string.format('1 %d %s ', now, ARGV[2]) .. (ARGV[4] or note))
redis.call('SADD', KEYS[2], 'u')
return { 1, note }

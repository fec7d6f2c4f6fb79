-- weft unlocks 2
-- unlock for many participants of one node, where tid holds keys. It answers 1 for each participant where it has released them. It changes
-- nothing and answers 0 where tid has a record, or where the server refuses to tell; unlock itself then does the rest.
-- ARGV: as in `aborts.lua`, with all keys of the hold.
local args, try, tid, answers, at = ARGV, redis.pcall, ARGV[1], {}, 4
while at <= #args do
  local prefix, count, exclusive, answer = args[at - 2], number[args[at - 1]], number[args[at]], 0
  if try('EXISTS', prefix .. 't:' .. tid) == 0 then
    redis.call('SREM', prefix .. 'g', tid)
    try('HDEL', prefix .. 'h', tid)
    for i = 1, exclusive do
      local lock = prefix .. 'x:' .. args[at + i]
      local owner = try('GET', lock)
      if type(owner) == 'string' and string.match(owner, '^%S+') == tid then redis.call('DEL', lock) end
    end
    for i = exclusive + 1, count do try('HDEL', prefix .. 's:' .. args[at + i], tid) end
    answer = 1
  end
  answers[#answers + 1], at = answer, at + count + 3
end
return answers

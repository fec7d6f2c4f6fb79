-- weft decide 2
-- absent -> committed, for the last agent of a transaction whose other participants are all prepared. It checks at each slot what prepare
-- would, and then runs the commands of all slots. The first slot gets the only record. It answers as commit does, or 0 if anything stands in
-- the way at any slot. Then it has changed nothing.
-- ARGV: as in `claims.lua`, then the record's text after the time. The fourth is the maximum size of the kept replies.
local at, text = 7, args[#args]
while at < #args do
  local prefix, count, exclusive = args[at - 2], number[args[at - 1]], number[args[at]]
  if not name(prefix, at, count, exclusive) or try('EXISTS', unpack(look, 1, 2 + count + exclusive)) ~= 0 then return 0 end
  at = at + count + 3
end
local prefix, behind = args[5], 17 + string.sub(text, 10, 17)
local about, commands = string.format('%d', now) .. string.sub(text, 1, behind), unpacked(text, behind)
-- The record is the first write. If the script stopped behind a command without it, a fence would abort the other participants.
call('SET', prefix .. record, '2c' .. about)
return (finish(prefix .. record, about, carry_out(commands, string.sub(text, 1, 1)), args[4], prefix .. 'g'))

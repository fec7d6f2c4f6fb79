-- weft decide 2
-- absent -> committed, for the last agent of a transaction whose other participants are all prepared. It checks at each slot what prepare
-- would, and then runs the commands of all slots. The first slot gets the only record. It answers as commit does, or 0 if anything stands in
-- the way at any slot. Then it has changed nothing.
-- ARGV: as in `claims.lua`, then the record's text after the time. The fourth is the maximum size of the kept replies.
local at, last, text, own = 7, #args - 1, args[#args], args[5] .. record
if not may_claim(last, 3) or try('EXISTS', own) ~= 0 then return 0 end
while at <= last do
  local prefix, count = args[at - 2], number[args[at - 1]]
  if not is_free(prefix, prefix .. 'g', at, count, number[args[at]]) then return 0 end
  at = at + count + 3
end
local behind = 17 + string.sub(text, 10, 17)
local about, commands = string.format('%d', now) .. string.sub(text, 1, behind), unpacked(text, behind)
for i = 1, #commands do
  if denial(commands[i], 2, #commands[i]) then return 0 end
end
-- The record is the first write. If the script stopped behind a command without it, a fence would abort the other participants.
close(own, about)
return (finish(own, about, carry_out(commands, string.sub(text, 1, 1)), args[4], args[5] .. 'g'))

-- The usual case: plain commands of a client of RESP2, and no lock in the way. It stands first for the same reason as the usual prepare.
if ARGV[3] == '2' and #KEYS < 4000 then
  local args, unpack, call, at = ARGV, unpack, redis.pcall, 4
  while args[at + 1] == '.' and not denial(args, at + 2, at + 1 + args[at]) do at = at + 2 + args[at] end
  if at > #args and call('EXISTS', unpack(KEYS, 1, args[2])) == 0 then
    local replies, from = {}, 4
    while from < at do
      local behind = from + 2 + args[from]
      replies[#replies + 1], from = call(unpack(args, from + 2, behind - 1)), behind
    end
    return replies
  end
end

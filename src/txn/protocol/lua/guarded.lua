-- weft guarded 2
-- Runs commands in one step, unless another transaction's lock blocks them or the server would refuse one.
-- KEYS: the locks that must be free, then the keys of the commands.
-- ARGV, after the `first`: the number of locks, RESP version, then for each command the number of its arguments, its kind, its arguments.
local locks, proto = tonumber(ARGV[first + 1]), ARGV[first + 2]
for i = 1, locks, 4000 do
  local last = math.min(i + 3999, locks)
  if redis.call('EXISTS', unpack(KEYS, i, last)) > 0 then
    for j = i, last do
      local refusal = held(KEYS[j], own)
      if refusal then return refused(refusal) end
    end
  end
end

local replies, at = {}, first + 3
while at < #ARGV do
  local behind = at + 2 + ARGV[at]
  local refusal = denial(ARGV, at + 2, behind - 1) or ARGV[at + 1] == 'n' and stand_in_denial(ARGV, at + 2)
  if refusal then return refusal end
  at = behind
end
at = first + 3
if proto == '3' then redis.setresp(3) end
while at < #ARGV do
  local argc = tonumber(ARGV[at])
  replies[#replies + 1] = run(ARGV[at + 1], ARGV, at + 2, at + 1 + argc, proto)
  at = at + 2 + argc
end
redis.setresp(2)
return replies

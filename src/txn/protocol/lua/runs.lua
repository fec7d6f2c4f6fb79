-- weft runs 2
-- guarded for many runs, each at a participant of its own. It answers one reply for each command. If a lock blocks a run, none of its
-- commands runs, and their replies are the status WEFTAGAIN. It declares no keys, because the participants may be different slots. If a slot
-- is elsewhere, or moves key by key, the server refuses the EXISTS of its locks, which has the same result.
-- ARGV: the RESP version, then the runs. A run is the number of its locks, the locks, the number of its commands, and for each command the
-- number of its arguments, its kind and its arguments. The usual run has two locks and one plain command. It is shorter: minus the number of
-- arguments, the locks, the arguments. In a cluster, a SET without options and group is shorter still: the gate of its slot, key and value.
-- Its reply is 1, which a server writes faster than OK.
local unpack, type, proto, again, replies = unpack, type, args[1], { ok = 'WEFTAGAIN' }, {}
for i = 1, count do replies[i] = true end

-- A run with a command that the server would refuse goes back, and guarded tells why.
local function long_run(at, locks)
  local is_free, last = true, at + locks
  for from = at + 1, last, 4000 do
    is_free = is_free and call('EXISTS', unpack(args, from, math.min(from + 3999, last))) == 0
  end
  local commands = args[last + 1] + 0
  at = last + 2
  for _ = 1, commands do
    local behind = at + 2 + args[at]
    is_free, at = is_free and not denial(args, at + 2, behind - 1), behind
  end
  at = last + 2
  for _ = 1, commands do
    local behind = at + 2 + args[at]
    count = count + 1
    if is_free then replies[count] = run(args[at + 1], args, at + 2, behind - 1, proto) else replies[count] = again end
    at = behind
  end
  return at
end

local function all_runs()
  local at, last = next_run, #args
  while at <= last do
    local gate = args[at]
    local head = #gate < 11 and gate + 0
    if not head then
      local key = args[at + 1]
      local prefix = call('EXISTS', gate) ~= 0 and string.sub(gate, 1, -2)
      local is_free = not prefix or call('EXISTS', prefix .. 'x:' .. key, prefix .. 's:' .. key) == 0
      count = count + 1
      -- Only a refusal makes a SET fail.
      replies[count], at = is_free and not call('SET', key, args[at + 2]).err or again, at + 3
    elseif head > 0 then
      at = long_run(at, head)
    else
      local reply, behind = again, at + 3 - head
      if call('EXISTS', args[at + 1], args[at + 2]) == 0 then
        reply = call(unpack(args, at + 3, behind - 1)) or false
        if type(reply) == 'table' and reply.err and denial(args, at + 3, behind - 1) then reply = again end
      end
      count = count + 1
      replies[count], at = reply, behind
    end
  end
end

if proto == '3' then redis.setresp(3) end
-- weft takes an error for "nothing ran". So a failure half way gets another answer.
local is_done = pcall(all_runs)
redis.setresp(2)
return is_done and replies

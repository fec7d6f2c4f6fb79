-- guarded for many runs, each at a participant of its own. It answers one reply for each command. If a lock blocks a run, or the server
-- would refuse one of its commands, none of them runs, and their replies are the status WEFTAGAIN. It declares no keys. If a slot is
-- elsewhere, or moves key by key, the server refuses the EXISTS of its locks, which has the same result.
-- ARGV: the RESP version, then the runs, each in one of three forms:
-- - a SET without options and group: the lock set of its participant, the key, the value. Its reply is 1, which is faster than OK.
-- - one plain command with two locks: minus the number of its words, the locks, the words.
-- - any run: the number of its locks, the locks, the number of its commands, and the commands as for guarded.
local commands, rights = require('commands'), require('rights')
local args, try, rest = ARGV, redis.pcall, 2

-- The first SETs of a static shard share one check and one MSET, unless one of their keys is locked.
if args[2] == '__weft:g' and args[5] == args[2] then
  local lock_set, last = args[2], 5
  while last < 3000 and args[last + 3] == lock_set do last = last + 3 end
  -- A table that begins with enough room costs less than one that grows.
  local words, count = { unpack(args, 3, last + 2) }, 0
  if try('EXISTS', lock_set) ~= 0 then
    for at = 3, last + 1, 3 do
      words[count + 1], words[count + 2], count = '__weft:x:' .. args[at], '__weft:s:' .. args[at], count + 2
    end
  end
  if count == 0 or try('EXISTS', unpack(words, 1, count)) == 0 then
    count = 0
    for at = 3, last + 1, 3 do words[count + 1], words[count + 2], count = args[at], args[at + 1], count + 2 end
    if not try('MSET', unpack(words, 1, count)).err then rest = last + 3 end
    if rest > #args then return count / 2 end
  end
end

-- The usual runs are SETs of free keys. All checks come first, which costs a server less than taking turns.
local first = rest
for at = first, #args, 3 do
  -- A lock set's name is longer than any of the numbers.
  if #args[at] < 8 then break end
  if try('EXISTS', args[at]) ~= 0 then
    local prefix, key = string.sub(args[at], 1, -2), args[at + 1]
    if try('EXISTS', prefix .. 'x:' .. key, prefix .. 's:' .. key) ~= 0 then break end
  end
  rest = at + 3
end
for at = first, rest - 1, 3 do
  if try('SET', args[at + 1], args[at + 2]).err then
    rest = at
    break
  end
end
-- If there are no other runs, the answer is their number.
if rest > #args then return (rest - 2) / 3 end

local function run_from(at, proto, replies)
  local again = { ok = 'WEFTAGAIN' }
  while args[at] do
    local head = #args[at] < 8 and args[at] + 0
    if not head then
      local lock_set, key = args[at], args[at + 1]
      local prefix = try('EXISTS', lock_set) ~= 0 and string.sub(lock_set, 1, -2)
      local is_free = not prefix or try('EXISTS', prefix .. 'x:' .. key, prefix .. 's:' .. key) == 0
      -- Only a refusal makes a SET fail.
      replies[#replies + 1], at = is_free and not try('SET', key, args[at + 2]).err or again, at + 3
    elseif head < 0 then
      local reply, behind = again, at + 3 - head
      if try('EXISTS', args[at + 1], args[at + 2]) == 0 then reply = try(unpack(args, at + 3, behind - 1)) or false end
      if type(reply) == 'table' and reply.err then
        if rights.denial(args, at + 3, behind - 1) then reply = again end
      end
      replies[#replies + 1], at = reply, behind
    else
      local is_free, last = true, at + head
      for from = at + 1, last, 4000 do
        is_free = is_free and try('EXISTS', unpack(args, from, last < from + 3999 and last or from + 3999)) == 0
      end
      local count = args[last + 1] + 0
      at = is_free and commands.run_all(args, last + 2, count, proto, replies)
      if not at then
        at = last + 2
        for _ = 1, count do replies[#replies + 1], at = again, at + 2 + args[at] end
      end
    end
  end
end

local proto, replies = args[1], {}
for i = 1, (rest - 2) / 3 do replies[i] = true end
if proto == '3' then redis.setresp(3) end
-- weft takes an error for "nothing ran". So a failure half way gets another answer.
local is_done = pcall(run_from, rest, proto, replies)
if proto == '3' then redis.setresp(2) end
return is_done and replies

-- What the scripts share that take locks at many participants of one node. They declare no keys, because the participants are different
-- slots. If a slot is elsewhere, or moves key by key, the server refuses a command that names the missing door.
-- ARGV: tid, its start, its lease, one more argument. Then for each participant: the prefix of weft's names, the number of keys, the number
-- of exclusive ones, and the keys, exclusive ones first.
--
-- The tables serve all participants: making new ones would take as long as the commands.
local args, call, try, unpack = ARGV, redis.call, redis.pcall, unpack
local now, tid = clock(), args[1]
local deadline = string.format('%d', now + args[3])
local owner, record, look, set = tid .. ' ' .. deadline, 't:' .. tid, {}, {}

-- Whether tid comes in time, and may use all keys up to position `last`. Each participant has `more` arguments beside its keys. A server
-- checks the user's right only to declared keys, and a refusal at commit would come too late.
local function may_claim(last, more)
  local words, size, at = {}, 0, 7
  while at <= last do
    local count = number[args[at - 1]]
    if count == 0 then return false end
    for i = at + 1, at + count do words[size + 1], words[size + 2], size = args[i], '', size + 2 end
    at = at + count + more
  end
  for from = 1, size, 4000 do
    if not redis.acl_check_cmd('MSET', unpack(words, from, math.min(from + 3999, size))) then return false end
  end
  return math.abs(now - args[2]) <= 300000
end

-- Whether no door and no lock stands in the way of the keys after position `at`, and none of the further keys exists. Most slots have no
-- gate, and then no lock needs a name.
local function is_free(prefix, gate, at, count, exclusive, ...)
  local door = prefix .. 'x:' .. prefix
  if try('EXISTS', door, gate, ...) == 0 then return true end
  for i = 1, count do look[i] = prefix .. 'x:' .. args[at + i] end
  for i = 1, exclusive do look[count + i] = prefix .. 's:' .. args[at + i] end
  return try('EXISTS', door, unpack(look, 1, count + exclusive)) == 0 and try('EXISTS', door, ...) == 0
end

-- The exclusive locks of the keys after position `at`, as arguments of MSET.
local function locks(prefix, at, exclusive)
  for i = 1, exclusive do set[2 * i - 1], set[2 * i] = prefix .. 'x:' .. args[at + i], owner end
  return unpack(set, 1, 2 * exclusive)
end

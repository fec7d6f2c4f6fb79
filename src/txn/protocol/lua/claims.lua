-- What the scripts share that take locks at many participants of one node. They declare no keys, because the participants are different
-- slots. If a slot is elsewhere, or moves key by key, the server refuses a command that names the missing record.
-- ARGV: tid, its start, its lease, one more argument. Then for each participant: the prefix of weft's names, the number of keys, the number
-- of exclusive ones, and the keys, exclusive ones first.
--
-- The tables serve all participants: making new ones would take as long as the commands.
local args, call, try, unpack = ARGV, redis.call, redis.pcall, unpack
local now, tid = clock(), args[1]
local is_late, deadline = math.abs(now - args[2]) > 300000, string.format('%d', now + args[3])
local owner, record = tid .. ' ' .. deadline, 't:' .. tid
local may, look, set = {}, {}, {}

-- Fills the tables for the keys after position `at`. Returns whether tid may use them. A server checks the user's right only to declared
-- keys, and a refusal at commit would come too late.
local function name(prefix, at, count, exclusive)
  look[1], look[2] = prefix .. 'x:' .. prefix, prefix .. record
  for i = 1, count do
    local key = args[at + i]
    local lock = prefix .. 'x:' .. key
    may[2 * i - 1], may[2 * i], look[2 + i] = key, '', lock
    if i <= exclusive then look[2 + count + i], set[2 * i - 1], set[2 * i] = prefix .. 's:' .. key, lock, owner end
  end
  return not is_late and count > 0 and redis.acl_check_cmd('MSET', unpack(may, 1, 2 * count))
end

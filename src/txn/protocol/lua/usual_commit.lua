-- The usual commit: one plain command on one exclusive key, for a client of RESP2. It stands first for the same reason as the usual prepare.
local length = #KEYS == 4 and ARGV[2] == '1' and string.match(text, '^2p.............200000001(........)')
if length then
  local at = 32 + length
  local _, commands = cmsgpack.unpack_one(text, at)
  if #commands == 1 and commands[1][1] == '.' then
    local about = string.sub(text, 3, at)
    close(KEYS[1], about)
    local replies = { redis.pcall(unpack(commands[1], 2)) or false }
    redis.call('DEL', KEYS[2])
    return finish(KEYS[1], about, replies, ARGV[3], KEYS[4])
  end
end

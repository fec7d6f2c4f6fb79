-- Returns the batch that is packed in `text` after position `at`, and whether a command of it must run natively.
local function unpacked(text, at)
  local _, commands = cmsgpack.unpack_one(text, at)
  for _, command in ipairs(commands) do
    if command[1] == 'n' then return commands, true end
  end
  return commands, false
end

-- Runs a batch. The script speaks RESP2 again afterwards: only then does false become a null for a client of either version.
local function carry_out(commands, proto)
  local replies = {}
  if proto == '3' then redis.setresp(3) end
  for i, command in ipairs(commands) do
    replies[i] = run(command[1], command, 2, #command, proto)
  end
  redis.setresp(2)
  return replies
end

-- The answer of a record that is committed already.
local function committed(text)
  local at = 32 + string.sub(text, 25, 32)
  if #text == at then return { 'committed' } end
  return { 'committed', cmsgpack.unpack(string.sub(text, at + 1)) }
end

-- The same for the first such command of a batch. `text` is a record's text after the time.
local function staged_denial(text)
  local _, commands = cmsgpack.unpack_one(text, 17 + string.sub(text, 10, 17))
  for i = 1, #commands do
    local refusal = denial(commands[i], 2, #commands[i])
    if refusal then return refusal end
  end
end

-- The numbers of texts. Many participants have the same ones, and converting a text takes ten times as long as looking it up.
local number = setmetatable({}, { __index = function(known, text)
  known[text] = tonumber(text)
  return rawget(known, text)
end })

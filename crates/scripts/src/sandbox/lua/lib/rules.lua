-- The rule for a command that weft's table lacks, from the server's own description. A command gets one only if its keys are one range.
local function learnt_rule(name)
  local corrected = ({ @corrected@ })[name]
  if corrected then return corrected end
  real.setresp(2)
  local answer = real.pcall('cOMMAND', 'INFO', name)
  if resp == 3 then real.setresp(3) end
  local row, flags = answer[1], {}
  if not row or lower(row[1]) ~= name then return end
  if row[10] and #row[10] > 0 then return '>' end
  for _, flag in ipairs(row[3]) do flags[flag.ok or flag] = true end
  local first, last, step = row[4], row[5], row[6]
  if first < 1 or step < 1 or flags.movablekeys or find(name, '^ft%.') and not find(name, '^ft%.sug') then return '!' end
  return (flags.readonly and not flags.write and '~*r' or '*r') .. first .. ',' .. (last < 0 and last or last - first) .. ',' .. step
end

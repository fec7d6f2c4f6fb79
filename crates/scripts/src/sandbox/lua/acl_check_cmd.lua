-- The server would answer for weft's own user. It still finds out whether there is such a command.
calls.acl_check_cmd = function(...)
  local args, n = { ... }, select('#', ...)
  if not real.acl_check_cmd(...) then return false end
  local name = lower(args[1])
  if general().rule_of(name) == '>' and n > 1 then name = name .. '|' .. lower(args[2]) end
  return not general().permits(name, args, n, true)
end

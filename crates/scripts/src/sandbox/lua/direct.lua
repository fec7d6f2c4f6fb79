-- Carries out a command that the script's text names, if its first arguments are its keys and the script may use them. `described` has
-- what `command::lua_description` says. Every other call goes on to `general.lua`.
local spelling, key = ...
local last, name, kind, part, most, first, every = described(spelling)
if last and not refused and (declared[key] or type(key) == 'string' and sub(key, 1, limit) == stem) then
  if last == 2 and (not name or is_proven) then return try(...) end
  local args, n = { ... }, select('#', ...)
  local is_allowed = true
  if last == 0 then last = n end
  for index = 3, last do
    key = args[index]
    is_allowed = is_allowed and (declared[key] or type(key) == 'string' and sub(key, 1, limit) == stem)
  end
  if is_allowed and (not name or is_proven) then return try(...) end
  if is_allowed and resp == 2 then
    local may_stay, done = (note_write or open_undo_log())(args, n, args, 2, last, name, kind, part, most, first, every)
    if not may_stay then return general().refuse(string.format([[@command@]], name), nil, true) end
    if not done and not undo_ways then return try(...) end
    -- A way may have changed a word.
    local reply = try(unpack(args, 1, n))
    if done and not (type(reply) == 'table' and reply.err) then done(reply) end
    return reply
  end
end

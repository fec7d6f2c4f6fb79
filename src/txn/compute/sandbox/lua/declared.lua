-- For a script that runs where its keys are, on the keys themselves. It may use the keys that it declares, and those of their groups, which
-- are at the same place. ARGV holds weft's argument, then the client's. `affinity` defines the groups.
local patterns, declared, groups, clients, prefix, stays, shift = { @patterns@ }, {}, {}, {}, '', true, 1
local function group_of(name)
  for index = 1, #patterns do
    local group = match(name, patterns[index])
    if group then return group end
  end
  local open = @tags@ and find(name, '{', 1, true)
  local close = open and find(name, '}', open + 1, true)
  return close and close > open + 1 and sub(name, open, close)
end
for index = 1, count do
  local group = group_of(KEYS[index])
  declared[KEYS[index]] = true
  if group then groups[group] = true end
end
local function known_as(name)
  return (declared[name] or groups[group_of(name) or 0] and not is_internal(name)) and name
end
-- A pattern that may name an internal key once it is filled in belongs to no group.
local function may_look_by(args, index)
  return not find(args[index], '^[*?%[\\_]') and groups[group_of(args[index]) or 0]
end
-- KEYS with the name of a group that is here finds all of that group. Every other question concerns all shards, and needs copies.
local function survey(command, args, n)
  if command == 'keys' and n == 2 and may_look_by(args, 2) and not find(group_of(args[2]), '[*?%[\\]') then return end
  return nil, true
end
-- The common beginning of `name` and the first of KEYS, if a rule or a hash tag could group both by it.
local function beginning(name)
  local first, length = KEYS[1] or '', 0
  while length < #first and byte(first, length + 1) == byte(name, length + 1) do length = length + 1 end
  local common = sub(name, 1, length)
  common = match(common, '^.*[^%w]') or common
  return match(common, '^[%w%p]*$') and match(common, '%w') and not match(common, '[{}*]') and common
end
local function refusal(name)
  @refusal@
end
local function perform(_, args, n) return real.pcall(unpack(args, 1, n)) end
local undo_log, handler
local function note(...)
  undo_log = undo_log or (function()
    @undo@
  end)()
  return undo_log.note(...)
end
local function take_back() return undo_log and undo_log.take_back() end
-- The undo log must learn of the script's end, also of one by an error. The server's own handler gives that error its line. It sees the
-- error once more when it is raised again here, and must not change it then.
function finish(script)
  handler = rawget(globals, '__redis__err__handler')
  if not handler then return script() end
  local has_returned, result = xpcall(script, handler)
  if undo_log then undo_log.drop() end
  if has_returned then return result end
  -- SCRIPT KILL strikes again in the next function, which must not be the handler.
  group_of('')
  error(type(result) == 'table' and setmetatable({}, { __index = result, __newindex = {} }) or result, 0)
end

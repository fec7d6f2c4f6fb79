-- What `general.lua` needs beside `declared.lua`.
local patterns, groups, clients, prefix, stays = { @patterns@ }, {}, {}, '', true
local function group_of(name)
  for index = 1, #patterns do
    local group = match(name, patterns[index])
    if group then return group end
  end
  local open = @tags@ and find(name, '{', 1, true)
  local close = open and find(name, '}', open + 1, true)
  return close and close > open + 1 and sub(name, open, close)
end
for _, name in ipairs(keys) do
  local group = group_of(name)
  declared[name] = true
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
local function note(name, args, n, written)
  if is_proven then return n end
  local touches = '@touches@'
  local _, at = find(touches, ' ' .. name .. '=', 1, true)
  local kind, part, first, every, most = match(touches, '^(%a+),(%a+)%(?(%d*),?(%d*)%)?/(%d*)', (at or #touches) + 1)
  if resp == 3 then real.setresp(2) end
  local note_it = note_write or open_undo_log()
  local words, done = note_it(args, n, written, 1, #written, name, kind, part, tonumber(most), tonumber(first), tonumber(every))
  if resp == 3 then real.setresp(3) end
  return words, done
end
local function take_back() return with_undo_ways and with_undo_ways().take_back() end

-- For a script that runs on copies of its keys, at another place than the keys. What the script writes counts only when weft has read it
-- from the copies. KEYS holds the names of the copies. ARGV holds weft's argument; the `terms`, which are two numbers for `lib/meter.lua` and
-- three for `lib/search.lua`; the lists; and the client's arguments. The lists come as their number, then for each its name, its length and
-- its elements. A key that weft has not fetched counts as absent, and a view that is not among the lists counts as empty. The script notes
-- both, and weft fetches them for the next round. It may find `limit` undeclared keys.
-- luacheck: globals KEYS
local constant = require('constant')
local calls, copies, general = require('calls'), require('copies'), require('general')
local group, notes = require('group'), require('notes')
local scope = {}

-- Reads the lists in ARGV. Returns them by their names, and the position of their last word.
function scope.read_lists()
  local lists, shift = {}, 3
  for _ = 1, ARGV[shift] do
    local length, list = tonumber(ARGV[shift + 2]), {}
    for index = 1, length do list[index] = ARGV[shift + 2 + index] end
    lists[ARGV[shift + 1]] = list
    shift = shift + 2 + length
  end
  return lists, shift
end

function scope.open(run, described)
  run.notes = run.base .. 'c:' .. run.token
  local prefix, copy_of, marks, lists, shift = run.notes .. ':', {}, {}, nil, 3
  local positions, declared = {}, #KEYS - run.hidden
  for index = 1, #KEYS do
    local name = string.sub(KEYS[index], #prefix + 1)
    copy_of[name], KEYS[index] = KEYS[index], name
    if index <= declared then positions[name] = index end
  end
  if ARGV[3] ~= '0' then
    lists, shift = scope.read_lists()
    for at = 1, lists.marks and #lists.marks or 0, 2 do marks[lists.marks[at]] = lists.marks[at + 1] end
  end

  -- `lib/copies.lua` adds further fields.
  local state = {
    -- The beginning of the copies' names, and the copy for each name of the client's.
    prefix = prefix,
    copy_of = copy_of,
    -- For a partial copy, how many elements it lacks. 'opaque' for a copy that has only the key's expiry, and 'unread' if there is none.
    marks = marks,
    lists = lists,
    terms = ARGV[2],
    -- The position of each declared key in KEYS, which the script may change.
    positions = positions,
    -- The bytes that are left for notes of writes to whole copies.
    room = lists and lists.room and tonumber(lists.room[1]) or 2 ^ 16,
  }

  local checks
  local function checker()
    if checks then return checks end
    checks = general.open(run, copies.policy(run, state))
    return checks
  end
  if run.granted or string.find(run.options, constant.needs_checks) then checker() end
  local may_write = string.find(run.options, constant.may_write, 1, true)

  -- Carries out a command of one whole copy that the script's text names, unless `general.lua` has been needed before. `described` has what
  -- `command::lua_description` says.
  local function attempt(_, ...)
    local spelling, key = ...
    local last, write = described(spelling)
    if checks or last ~= 2 or not copy_of[key] or marks[key] or write and not may_write
      or #spelling == 5 and string.find(string.lower(spelling), 'scan', 2, true) then
      return checker().attempt(...)
    end
    local args, n = { ... }, select('#', ...)
    args[2] = copy_of[key]
    if write then
      calls.spell(args, n)
    end
    local reply = redis.pcall(unpack(args, 1, n))
    if type(reply) == 'table' and reply.err then
      return calls.without_prefix(reply, prefix)
    elseif write then
      calls.note_write(run, state, write, args, n, { key }, reply)
    end
    return reply
  end

  local function step()
    if state.budget then state.budget.step() end
  end

  local function repeated(...)
    if state.budget then state.budget.repeated(...) end
    return ...
  end

  local function finish(script)
    if string.find(run.options, constant.is_in_group, 1, true) then
      if not group.has_room(run) then return notes.add(run, 'skip', '', '') end
    end
    local reply = script()
    if run.refused then error({ err = run.refused }) end
    return reply
  end

  return shift, checker, attempt, finish, step, repeated
end

return scope

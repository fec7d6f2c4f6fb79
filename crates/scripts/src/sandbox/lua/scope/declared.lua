-- For a script that runs where its keys are, on the keys themselves. It may use the keys that it declares, and those of their groups, which
-- are at the same place. ARGV holds weft's argument, then the client's. `affinity` defines the groups.
local argument, constant, general = require('argument'), require('constant'), require('general')
local replication, undo, undo_events = require('replication'), require('undo'), require('undo_events')
local scope = {}

-- The policy for `general.lua`. It adds `keys` to the set `declared`. A proven call has no `open_undo_log`.
function scope.policy(run, keys, declared, open_undo_log)
  local find, sub, match, format, byte = string.find, string.sub, string.match, string.format, string.byte
  local affinity, is_internal = constant.affinity, argument.is_internal
  local policy, patterns, groups = {}, affinity.patterns, {}
  local function group_of(name)
    for index = 1, #patterns do
      local group = match(name, patterns[index])
      if group then return group end
    end
    local open = affinity.has_tags and find(name, '{', 1, true)
    local close = open and find(name, '}', open + 1, true)
    return close and close > open + 1 and sub(name, open, close)
  end
  for _, name in ipairs(keys) do
    local group = group_of(name)
    declared[name] = true
    if group then groups[group] = true end
  end
  function policy.known_as(name)
    return (declared[name] or groups[group_of(name) or 0] and not is_internal(name)) and name
  end
  -- A pattern that may name an internal key once it is filled in belongs to no group.
  function policy.may_look_by(args, index)
    return not find(args[index], '^[*?%[\\_]') and groups[group_of(args[index]) or 0]
  end
  -- KEYS with the name of a group that is here finds all of that group. Every other question concerns all shards, and needs copies.
  function policy.survey(command, args, n)
    if command == 'keys' and n == 2 and policy.may_look_by(args, 2) and not find(group_of(args[2]), '[*?%[\\]') then return end
    return nil, true
  end
  local first_key = #keys > run.hidden and keys[1] or ''
  -- The common beginning of `name` and the first of KEYS, if a rule or a hash tag could group both by it.
  local function beginning(name)
    local length = 0
    while length < #first_key and byte(first_key, length + 1) == byte(name, length + 1) do length = length + 1 end
    local common = sub(name, 1, length)
    common = match(common, '^.*[^%w]') or common
    return match(common, '^[%w%p]*$') and match(common, '%w') and not match(common, '[{}*]') and common
  end
  -- Suggests a rule for the beginning that both names share. A cluster needs a hash tag: that of the first of KEYS, or one of that beginning.
  function policy.refusal(name)
    local common = beginning(name)
    if affinity.allows_rules then return common and format(constant.key_rule, name, common) or format(constant.key_tag, name) end
    local tag = group_of(first_key) or common and '{' .. match(common, '^(.-)[^%w]*$') .. '}'
    return tag and format(constant.key_hash_tag, name, tag) or format(constant.key_no_tag, name)
  end
  function policy.perform(_, args, n) return (run.send or redis.pcall)(unpack(args, 1, n)) end
  function policy.note(name, args, n, written)
    if not open_undo_log then return n end
    local touches = constant.touches
    local _, at = find(touches, ' ' .. name .. '=', 1, true)
    local kind, part, first, every, most = match(touches, '^(%a+),(%a+)%(?(%d*),?(%d*)%)?/(%d*)', (at or #touches) + 1)
    if run.resp == 3 then redis.setresp(2) end
    local note_it = open_undo_log()
    local words, done = note_it(args, n, written, 1, #written, name, kind, part, tonumber(most), tonumber(first), tonumber(every))
    if run.resp == 3 then redis.setresp(3) end
    return words, done
  end
  function policy.take_back()
    if not open_undo_log then return end
    local _, open_ways = open_undo_log()
    open_ways().take_back()
    if run.undo_channel then
      undo_events.undone(run)
    end
  end
  return policy
end

function scope.open(run, described)
  local find, sub = string.find, string.sub
  local send, type, count, limit = redis.pcall, type, #KEYS, tonumber(run.limit)
  -- The script may change KEYS. `unpack` is faster than a loop, but gives only some 8,000 values.
  local keys = { unpack(KEYS, 1, count < 1000 and count or 1000) }
  for index = 1001, count do keys[index] = KEYS[index] end
  -- Each name that begins with the first `limit` bytes of the first key is of its group. Most scripts use no other names.
  local stem = limit > 0 and sub(keys[1], 1, limit)
  local declared = {}
  for index = 1, stem and 0 or count do declared[keys[index]] = true end
  local is_proven = find(run.options, constant.is_proven, 1, true)
  local note_write, open_ways, checks

  local function open_undo_log()
    if not note_write then
      note_write, open_ways = undo.open(run)
      if find(run.options, constant.is_heard, 1, true) then
        note_write = undo_events.begin(run, note_write)
      end
    end
    if run.repl and not run.undo_repl then
      note_write = replication.tracked(run, note_write, select(2, open_ways()))
    end
    return note_write, open_ways
  end

  local function checker()
    if checks then return checks end
    checks = general.open(run, scope.policy(run, keys, declared, not is_proven and open_undo_log))
    return checks
  end

  -- Carries out a command that the script's text names, if its first arguments are its keys and the script may use them. `described` has
  -- what `command::lua_description` says. Every other call goes on to `general.lua`.
  local function attempt(_, ...)
    local spelling, key = ...
    local last, name, kind, part, most, first, every = described(spelling)
    if last and not run.refused and not run.granted and (declared[key] or type(key) == 'string' and sub(key, 1, limit) == stem) then
      local try = run.send or send
      if last == 2 and (not name or is_proven) then return try(...) end
      local args, n = { ... }, select('#', ...)
      local is_allowed = true
      if last == 0 then last = n end
      for index = 3, last do
        key = args[index]
        is_allowed = is_allowed and (declared[key] or type(key) == 'string' and sub(key, 1, limit) == stem)
      end
      if is_allowed and (not name or is_proven) then return try(...) end
      if is_allowed and run.resp == 2 then
        local note = not run.repl and note_write or open_undo_log()
        local may_stay, done = note(args, n, args, 2, last, name, kind, part, most, first, every)
        if not may_stay then return checker().refuse(string.format(constant.command, name), nil, true) end
        if not done and not run.undo_ways then return try(...) end
        -- A way may have changed a word.
        local reply = try(unpack(args, 1, n))
        if done and not (type(reply) == 'table' and reply.err) then done(reply) end
        return reply
      end
    end
    return checker().attempt(...)
  end

  -- The undo log must learn of the script's end, also of one by an error. The server's own handler gives that error its line. It sees the
  -- error once more when it is raised again here, and must not change it then.
  local function finish(script)
    run.handler = rawget(_G, '__redis__err__handler')
    if not run.handler then return script() end
    local has_returned, result = xpcall(script, run.handler)
    if run.undo_ways then run.undo_ways.drop() end
    if run.undo_channel then
      undo_events.announce(run.undo_channel, 'kept')
    end
    if has_returned then return result end
    -- SCRIPT KILL strikes again in the next function, which must not be the handler.
    argument.is_internal('')
    error(type(result) == 'table' and setmetatable({}, { __index = result, __newindex = {} }) or result, 0)
  end

  return 1, checker, attempt, finish
end

return scope

-- Checks and carries out any command, by the rules of all commands. A scope opens it when a call first needs it.
local acl, argument, calls = require('acl'), require('argument'), require('calls')
local chance, constant, notes = require('chance'), require('constant'), require('notes')
local rules, scans = require('rules'), require('scans')
local general = {}

-- The `policy` of the scope has these fields. A command is its name in lower case, and its `n` words in `args`.
-- - `known_as(key, name)`: the key's name at this server, or nothing if the script may not use it
-- - `refusal(key)`: the error for such a key
-- - `may_look_by(args, index)`: whether SORT may use that pattern
-- - `survey(name, args, n)`: the reply to KEYS, PUBSUB and the like, if the server must not give it; or nil and true if the script needs copies
-- - `note(name, args, n, keys)`: is called before a write to `keys`, and returns what `note` in `undo.lua` does
-- - `take_back()`: undoes those writes
-- - `perform(name, args, n, writes)`: carries a command out
-- - `admit(args, n)`, if present: is called before each command, and returns an error in place of its reply
--
-- A run on copies also has:
-- - `prefix` and `clients`: the beginning of the copies' names, and the client's name for each copy
-- - `drew()`: is called after each new draw
-- - `is_on_partial_copy()`: whether the present command uses a partial copy
function general.open(run, policy)
  local find, sub, gsub, format, lower = string.find, string.sub, string.gsub, string.format, string.lower
  local byte = string.byte
  local word = argument.word
  local all_rules, found, each_key = constant.rules, {}, rules.each_key
  local known_as, clients, prefix = policy.known_as, policy.clients, policy.prefix
  local drawing = constant.drawing
  local is_in_place = not clients
  run.notes = run.notes or run.base .. 'n:' .. run.token

  local function with_chance()
    if run.chance then return run.chance end
    run.chance = chance.open(run, policy)
    return run.chance
  end

  local function rule_of(name)
    if found[name] then return found[name] end
    found[name] = rules.find(all_rules, name) or rules.learn(run, name)
    return found[name]
  end

  local denial = acl.open(run, all_rules, rule_of)

  -- Finds by `rule` the keys among the `n` words of `args`, and replaces them by the names that the server knows. If words are missing or
  -- wrong it may find none; the server refuses such a command. Returns a key that the script may not use, or true if the command must not
  -- be called at all; then the keys that the command may write.
  local function place(rule, command, args, n)
    -- Most commands have one key, their first argument.
    if rule == 'r1,0,1' or rule == '~r1,0,1' then
      local name = word(args, 2)
      if type(name) ~= 'string' then return nil, {} end
      args[2] = known_as(name, command)
      return not args[2] and name, { name }
    end
    local foreign, written = nil, {}
    local function key(index, only_read)
      local name = word(args, index)
      if type(name) ~= 'string' then return end
      local known = known_as(name, command)
      if known then args[index] = known else foreign = foreign or name end
      if not only_read then written[#written + 1] = name end
    end
    local function look(_, index, is_pattern) return is_pattern and not policy.may_look_by(args, index) end
    return each_key(run, rule, args, n, key, look) or foreign, written
  end

  -- Ends the script with an error that the script cannot catch. If it continued, its answer would pretend that the refused command had run.
  -- From then on nothing is carried out, and the script's writes are undone. Before the error's text stands `key`, if the script may run
  -- again with that key, or an asterisk, if it may run again on copies. The call's draws follow a semicolon.
  local function refuse(text, key, on_copies)
    if run.refused then return { err = run.refused } end
    policy.take_back()
    local remedy = (on_copies or key and #key > constant.longest_key) and '*'
      or key and gsub(key, '.', function(letter) return format('%02x', byte(letter)) end) or '-'
    local draws = is_in_place and run.draws .. (run.chance and run.chance.take() or '') or ''
    run.refused = constant.mark .. run.token .. ' ' .. remedy .. ';' .. draws .. ' ' .. text
    return { err = run.refused }
  end

  -- weft publishes the noted messages where all subscribers are. A script that may use the reply comes here only on copies.
  local function publish(name, args)
    local channel, text = word(args, 2), word(args, 3)
    if find(tostring(channel), constant.markers, 1, true) == 1 then return { err = constant.own_channel } end
    if is_in_place then policy.note(name, args, 3, { run.notes }) end
    notes.add(run, name, channel, text)
    return find(run.options, constant.counts_receivers, 1, true) and policy.survey(name, args, 3) or 1
  end

  -- Notes a call for clients that monitor, as the script makes it.
  local function show(args, n)
    local words = {}
    for index = 1, n do
      local value = tostring(word(args, index))
      words[index] = '$' .. #value .. '\r\n' .. value .. '\r\n'
    end
    notes.add(run, 'call', run.db, '*' .. n .. '\r\n' .. table.concat(words))
  end

  local may_write = find(run.options, constant.may_write, 1, true)
  local is_monitored = find(run.options, constant.is_monitored, 1, true)

  -- Returns an answer if the command in `args` must not go to the server. Otherwise it returns the number of words now, whether the reply
  -- may name keys, a function that needs the reply, and whether the command writes.
  local function prepare(name, args, n)
    local rule = rule_of(name)
    if rule == '>' and type(args[2]) == 'string' then
      name = name .. '|' .. lower(args[2])
      rule = rule_of(name)
    end
    if not rule then
      -- A command without a rule must not run. It gets a name that no server knows, so the server returns its usual error.
      args[1] = constant.internal
      return nil, n
    end
    local denied = denial and denial(name, args, n)
    if denied then return { err = denied }, n end
    if constant.is_single_server and find(rule, '^[!?DM]') then
      -- The rule does not tell which words of MOVE and the like are keys.
      for index = 2, rule == '!' and n or 0 do
        local text = tostring(args[index])
        if argument.is_internal(text) then return refuse(policy.refusal(sub(text, 1, 128)), text) end
      end
      return nil, n
    end
    local writes = find(rule, '^[%*rnsmMX]')
    if writes and not may_write then return { err = constant.read_only } end
    if is_monitored then show(args, n) end
    if rule == 'M' then
      -- The server refuses any other number of words.
      if n ~= 3 then return nil, n end
      if not find(run.options, constant.may_publish, 1, true) then return refuse(format(constant.command, name), nil, true) end
      return publish(name, args)
    end
    if rule == 'V' or rule == '?' and find(name, '^pubsub|[^h]') then
      local answer, elsewhere = policy.survey(name, args, n)
      if elsewhere then return refuse(format(constant.command, name), nil, true) end
      return answer, n
    end
    local foreign, written = rule == '!', nil
    if not foreign then foreign, written = place(rule, name, args, n) end
    if foreign == true then return refuse(format(constant.command, name), nil, find(rule, 'S', 1, true)) end
    if foreign then return refuse(policy.refusal(sub(foreign, 1, 128)), foreign) end
    local done
    if writes then n, done = policy.note(name, args, n, written) end
    if not n then return refuse(format(constant.command, name), nil, true) end
    return nil, n, not is_in_place and find(rule, '*', 1, true), done, writes
  end

  local function named(value)
    if type(value) ~= 'table' then return clients[value] or value end
    local copy = {}
    for key, item in pairs(value) do copy[named(key)] = named(item) end
    return copy
  end

  local function attempt(...)
    if run.refused then return { err = run.refused } end
    local args, n = { ... }, select('#', ...)
    if type(args[1]) ~= 'string' then return redis.pcall(...) end
    local name, key, answer = lower(args[1]), args[2], policy.admit and policy.admit(args, n)
    if answer then return answer end
    local names, done, writes, reply
    answer, n, names, done, writes = prepare(name, args, n)
    if answer ~= nil then return answer end
    if not constant.is_single_server and drawing[name] then
      reply = with_chance().perform(name, args, n, writes, key)
    elseif is_in_place and (name == 'sscan' or name == 'hscan' or name == 'zscan') then
      run.server = run.server or {}
      reply = scans.page(args, n, run.server)
    else
      reply = policy.perform(name, args, n, writes)
    end
    if run.refused then return { err = run.refused } end
    if type(reply) == 'table' and reply.err then
      return prefix and calls.without_prefix(reply, prefix) or reply
    end
    if done then done(reply) end
    return names and named(reply) or reply
  end

  return { attempt = attempt, refuse = refuse, rule_of = rule_of, denial = denial, with_chance = with_chance }
end

return general

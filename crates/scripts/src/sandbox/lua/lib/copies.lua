-- The commands of a run on copies that need more than a renamed key. `state` is that of `scope/copies.lua`.
local argument, calls, constant = require('argument'), require('calls'), require('constant')
local cursors, excerpts, listing = require('cursors'), require('excerpts'), require('listing')
local meter, notes, shard = require('meter'), require('notes'), require('shard')
local copies = {}

-- A script that computes with a value ends at the first key that counts as absent, and would find one key in each run. So some runs give
-- an unknown key the value of a key that was found before and has a similar name. Such a run only serves to find more keys.
-- Returns a function that does so for the key of the guess with this number, and tells whether it has.
function copies.stand_ins(state)
  local match, gsub = string.match, string.gsub
  local models, room, most = {}, 8388608, tonumber(match(state.terms, '%d+$'))
  local function shapes(name)
    return gsub(name, '%d+', '0') .. '=', gsub(match(name, '^%D*'), '%w+$', '') .. '*'
  end
  for _, name in ipairs(most > 0 and state.hidden or {}) do
    local payload, exact, rough = redis.call('DUMP', state.copy_of[name]), shapes(name)
    if payload and #payload <= 16384 then models[exact], models[rough] = payload, payload end
  end
  return function(name, guesses)
    if guesses > most then return false end
    local exact, rough = shapes(name)
    local payload = models[exact] or models[rough]
    if not payload or #payload > room then return false end
    room = room - #payload
    state.budget.grant(0, 20000 + 200 * guesses)
    redis.pcall('RESTORE', state.prefix .. name, 0, payload)
    return true
  end
end

-- The policy for `general.lua`.
function copies.policy(run, state)
  local find, match, format = string.find, string.match, string.format
  local prefix, copy_of, marks, add_note = state.prefix, state.copy_of, state.marks, notes.add
  local spell, note_write, is_internal = calls.spell, calls.note_write, argument.is_internal
  -- `guessed` has the undeclared keys that count as absent in this run.
  local clients, guessed, guesses, limit = {}, {}, 0, tonumber(run.limit)
  for name, copy in pairs(copy_of) do clients[copy] = name end
  state.lists, state.clients, state.guessed = state.lists or {}, clients, guessed
  local policy = { prefix = prefix, clients = clients }
  -- The declared keys whose first use weft wants to hear of.
  local unused = {}
  for index = 1, find(run.letters, 'u', 1, true) and math.min(#KEYS - run.hidden, 64) or 0 do unused[KEYS[index]] = true end

  -- A note is a write, after which no server kills the script. So its draws are noted only when it may have to run again.
  function policy.drew()
    local fresh = run.chance and (state.budget or find(run.letters, 'o', 1, true)) and run.chance.take() or ''
    if fresh ~= '' then add_note(run, 'draws', fresh, '') end
  end

  local stop
  -- From here on the run may have made-up data, so it gets `state.budget`.
  local function doubt()
    if not state.budget then
      state.budget = meter.open(state.terms, stop)
    end
    policy.drew()
  end

  -- Ends the run like a refusal. The note says why, and by default that the budget has run out.
  function stop(reason, name, text)
    if not run.refused then
      doubt()
      add_note(run, reason or 'stop', name or '', text or '')
      run.refused = constant.mark .. run.token .. ' - '
    end
    return { err = run.refused }
  end
  if find(run.letters, 'd', 1, true) then doubt() end

  -- `state.touched` has the excerpts that the present command uses, and `state.written` the keys that it may write.
  function policy.admit(args, n)
    state.touched = nil
    return state.budget and not state.budget.spend_words(args, n) and stop()
  end
  function policy.is_on_excerpt() return state.touched and true end
  function policy.note(_, _, n, keys)
    state.written = keys
    return n
  end

  local function carry_out(name, args, n)
    if state.budget and not state.budget.spend_numbers(name, args, n) then return stop() end
    return redis.pcall(unpack(args, 1, n))
  end

  local function on_whole(name, args, n, writes)
    local reply = carry_out(name, args, n)
    if not writes or not state.written[1] or type(reply) == 'table' and reply.err then return reply end
    -- Such a command may store far more than its words.
    if state.budget and (name == 'copy' or name == 'bitop' or find(name, 'store', 1, true)) then
      state.budget.spend(0, tonumber(redis.pcall('MEMORY', 'USAGE', prefix .. state.written[1])) or 0)
    end
    note_write(run, state, name, args, n, state.written, reply)
    return reply
  end

  local on_excerpts, paged, survey
  -- Returns the reply to a call, and whether the shard of an excerpt has given it.
  function policy.perform(name, args, n, writes, id)
    if state.touched and not on_excerpts then
      on_excerpts = excerpts.open(run, state, carry_out)
    end
    if (state.touched or writes) and not spell(args, n) then return redis.pcall(unpack(args, 1, n)) end
    local reply, is_answered = (state.touched and on_excerpts or on_whole)(name, args, n, writes, id)
    if is_answered or name ~= 'sscan' and name ~= 'hscan' and name ~= 'zscan' then return reply, is_answered end
    paged = paged or cursors.open(run, state, stop)
    return paged(name, args, n, reply)
  end

  function policy.survey(name, args, n)
    survey = survey or listing.open(run, state, doubt)
    return survey(name, args, n)
  end

  local stands_in = state.hidden and copies.stand_ins(state)
  local ignores_content = constant.ignoring_content
  function policy.known_as(name, command)
    local mark = marks[name]
    if mark == 'unread' or mark == 'opaque' and not ignores_content[command] then return not stop('unread') end
    if mark and mark ~= 'opaque' then
      state.touched = state.touched or {}
      table.insert(state.touched, name)
    end
    if unused[name] then
      -- A full server may refuse this note. Without it, a later call only takes one more run.
      redis.pcall('RPUSH', run.notes, 'used', name, '')
      unused[name] = nil
    end
    if copy_of[name] then return copy_of[name] end
    if guesses >= limit or is_internal(name) then return end
    guesses = guesses + 1
    doubt()
    state.budget.grant(200)
    local is_deleted = command == 'del' or command == 'unlink'
    add_note(run, is_deleted and 'deleted' or 'key', name, not is_deleted and stands_in and stands_in(name, guesses) and '?' or '')
    copy_of[name], clients[prefix .. name], guessed[name] = prefix .. name, name, true
    return copy_of[name]
  end

  -- The server looks for the pattern's keys among the copies, so they have to be there.
  function policy.may_look_by(args, index)
    -- A node of a cluster takes a pattern within its key's slot only since Redis 7.4 and Valkey 8.
    local takes_patterns = redis.REDIS_VERSION_NUM >= 0x070400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x080000
    if find(run.base, '{', 1, true) and not takes_patterns then return end
    local before, after = match(args[index], '^([^*]*)%*(.*)$')
    after = match(after, '^(.-)%->.+$') or after
    for _, element in ipairs(shard.sortable(args[2])) do
      if not policy.known_as(before .. element .. after, 'sort') then return end
    end
    args[index] = prefix .. args[index]
    return true
  end

  function policy.refusal(name) return format(constant.key, name) end
  function policy.take_back() end
  return policy
end

return copies

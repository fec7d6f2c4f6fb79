-- The commands of a run on copies that need more than a renamed key. `state` is that of `scope/copies.lua`.
local calls, constant = require('calls'), require('constant')
local cursors, partial_copies, listing = require('cursors'), require('partial_copies'), require('listing')
local meter, notes, search, shard = require('meter'), require('notes'), require('search'), require('shard')
local copies = {}

-- The policy for `general.lua`.
function copies.policy(run, state)
  local find, match, format = string.find, string.match, string.format
  local prefix, add_note = state.prefix, notes.add
  local spell, note_write = calls.spell, calls.note_write
  -- `guessed` has the keys whose copies this run has made up.
  local clients, guessed = {}, {}
  for name, copy in pairs(state.copy_of) do clients[copy] = name end
  state.lists, state.clients, state.guessed = state.lists or {}, clients, guessed
  local policy = { prefix = prefix, clients = clients }

  -- A note is a write, after which no server kills the script. So its draws are noted only when it may have to run again.
  function policy.drew()
    local fresh = run.chance and (state.budget or find(run.options, constant.may_be_repeated, 1, true)) and run.chance.take() or ''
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
  if find(run.options, constant.is_metered, 1, true) then doubt() end

  local known_as, admit = search.open(run, state, doubt, stop)
  policy.known_as = known_as

  -- `state.touched` has the partial copies that the present command uses, and `state.written` the keys that it may write.
  -- `state.is_blind_read` says that it only reads, and lacks a key.
  function policy.admit(args, n)
    state.touched = nil
    return state.budget and (admit() or not state.budget.spend_words(args, n) and stop())
  end
  function policy.is_on_partial_copy() return state.touched and true end
  function policy.note(_, _, n, keys)
    state.written, state.is_blind_read = keys, false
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

  local on_partial, paged, survey
  -- Returns the reply to a call, and whether the shard of a partial copy has given it.
  function policy.perform(name, args, n, writes, id)
    if state.touched and not on_partial then
      on_partial = partial_copies.open(run, state, carry_out)
    end
    if (state.touched or writes) and not spell(args, n) then return redis.pcall(unpack(args, 1, n)) end
    local reply, is_answered = (state.touched and on_partial or on_whole)(name, args, n, writes, id)
    if is_answered or name ~= 'sscan' and name ~= 'hscan' and name ~= 'zscan' then return reply, is_answered end
    paged = paged or cursors.open(run, state, stop)
    return paged(name, args, n, reply)
  end

  function policy.survey(name, args, n)
    survey = survey or listing.open(run, state, doubt)
    return survey(name, args, n)
  end

  -- The server looks for the pattern's keys among the copies, so they have to be there.
  function policy.may_look_by(args, index)
    -- A node of a cluster takes a pattern within its key's slot only since Redis 7.4 and Valkey 8.
    local takes_patterns = redis.REDIS_VERSION_NUM >= 0x070400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x080000
    if find(run.base, '{', 1, true) and not takes_patterns then return end
    local before, after = match(args[index], '^([^*]*)%*(.*)$')
    after = match(after, '^(.-)%->.+$') or after
    for _, element in ipairs(shard.sortable(args[2])) do
      if not known_as(before .. element .. after, 'sort') then return end
    end
    args[index] = prefix .. args[index]
    return true
  end

  function policy.refusal(name) return format(constant.key, name) end
  function policy.take_back() end
  return policy
end

return copies

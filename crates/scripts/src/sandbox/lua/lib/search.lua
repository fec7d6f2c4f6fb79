-- Notes what the commands of a run on copies need of their keys, if the run has less (`scripts/search/needs.rs`). Such a key counts as
-- absent, so that the script goes on and shows further keys. `state` is that of `scope/copies.lua`.
local argument, constant, notes = require('argument'), require('constant'), require('notes')
local search = {}

-- A script that computes with a value ends at the first key that counts as absent, and would find one key in each run. So some runs give
-- an undeclared key the value of a fetched key: the one with the most similar name, among the last ones that the same command has used.
-- Returns a function that remembers a fetched key, and one that makes such a stand-in and tells whether it has.
function search.stand_ins(state)
  local byte, min = string.byte, math.min
  local MODELS, PAYLOAD_BYTES = 16, 65536
  local models, seen, room = {}, {}, 8388608

  -- The lengths of the common beginning and of the common end, together.
  local function similarity(one, other)
    local head, tail, most = 0, 0, min(#one, #other, 256)
    while head < most and byte(one, head + 1) == byte(other, head + 1) do head = head + 1 end
    while tail < most and byte(one, -tail - 1) == byte(other, -tail - 1) do tail = tail + 1 end
    return head + tail
  end

  local function remember(name, command)
    if seen[name] then return end
    seen[name] = true
    local payload = redis.pcall('DUMP', state.prefix .. name)
    if type(payload) ~= 'string' or #payload > PAYLOAD_BYTES then return end
    local last = models[command] or {}
    models[command] = last
    table.insert(last, 1, { name = name, payload = payload })
    last[MODELS + 1] = nil
  end

  local function make(name, command)
    local payload, best = nil, -1
    for _, model in ipairs(models[command] or {}) do
      local score = similarity(name, model.name)
      if score > best then payload, best = model.payload, score end
    end
    if not payload or #payload > room then return false end
    room = room - #payload
    redis.pcall('RESTORE', state.prefix .. name, 0, payload)
    return true
  end

  return remember, make
end

-- Returns the function `known_as` for `general.lua`, and one to call before each command, which returns an error if the run has to end.
-- `doubt` meters the run from then on, and `stop` ends it.
function search.open(run, state, doubt, stop)
  local NOTHING, DELETION, EXPIRY, VALUE, POSITIONS = 0, 1, 2, 3, 64
  local copy_of, marks, add_note, is_internal = state.copy_of, state.marks, notes.add, argument.is_internal
  local ignores_content, is_profiling = constant.ignoring_content, string.find(run.options, constant.notes_use, 1, true)
  local stand_ins_max, reads_kept, reads_max = string.match(state.terms, '(%d+) (%d+) (%d+)$')
  stand_ins_max, reads_kept, reads_max = tonumber(stand_ins_max), tonumber(reads_kept), tonumber(reads_max)
  local remember, make_stand_in
  if stand_ins_max > 0 then
    remember, make_stand_in = search.stand_ins(state)
  end
  -- For each key that the run lacks, the need that it has noted. `lacks` counts these notes, and `found` the undeclared keys.
  local noted, lacks, found, found_max = {}, 0, 0, tonumber(run.limit)

  -- Notes the need of a declared key by its position, for later calls. A full server may refuse that; they then take one more run.
  local used = {}
  local function profile(name, need)
    local position = state.positions[name] and math.min(state.positions[name], POSITIONS)
    if not position or need <= (used[position] or NOTHING) then return end
    used[position] = need
    redis.pcall('RPUSH', run.notes, 'used', position - 1, need)
  end

  -- Notes that `command` lacks its `need` of a key. The letter says what the run takes the key for (`Guess` in `scripts/sandbox/notes.rs`).
  local function lack(name, command, need)
    doubt()
    local letter = noted[name] and 'e' or marks[name] == 'opaque' and 'm' or 'a'
    if not copy_of[name] then
      found = found + 1
      state.budget.grant(200)
      copy_of[name], state.clients[state.prefix .. name] = state.prefix .. name, name
      if found <= stand_ins_max and need > DELETION and make_stand_in(name, command) then
        letter = 'm'
        -- A stand-in may lead the script in a circle.
        state.budget.grant(0, 20000 + 200 * found)
      end
    end
    add_note(run, 'need', name, need .. letter)
    if marks[name] == 'opaque' then redis.call('UNLINK', copy_of[name]) end
    noted[name], state.guessed[name], lacks, state.is_blind_read = need, true, lacks + 1, true
  end

  local function known_as(name, command)
    local mark, copy = marks[name], copy_of[name]
    if not copy and (found >= found_max or is_internal(name)) then return end
    local need = not ignores_content[command] and VALUE or (command == 'del' or command == 'unlink') and DELETION or EXPIRY
    local has = noted[name] or (not copy or mark == 'unread') and NOTHING or mark == 'opaque' and EXPIRY or VALUE
    if need > has then
      lack(name, command, need)
    elseif remember and not noted[name] then
      remember(name, command)
    end
    if is_profiling or need > has then profile(name, need) end
    if mark and mark ~= 'opaque' and mark ~= 'unread' then
      state.touched = state.touched or {}
      table.insert(state.touched, name)
    end
    return copy_of[name]
  end

  -- On its real data the script may stop at any of the keys that it reads. So after too many of them, weft fetches only the first ones.
  local reads, lacks_kept = 0, 0
  local function admit()
    if not state.is_blind_read then return end
    reads, state.is_blind_read = reads + 1, false
    if reads == reads_kept then lacks_kept = lacks end
    if reads > reads_max then return stop('cut', lacks_kept) end
  end

  return known_as, admit
end

return search

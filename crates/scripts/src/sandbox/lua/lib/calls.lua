-- Notes the calls of a run on copies, from which weft finds what to commit (`scripts/call.rs`). `state` is that of `scope/copies.lua`.
local argument, constant, notes = require('argument'), require('constant'), require('notes')
local calls = {}

-- The expiry and the DUMP from which weft can repeat the call in `args`, if that has derived the last of `keys` from other keys
-- (`copies/replay/derived.rs`). Nothing if they do not fit into the room for notes.
function calls.derived(state, args, keys)
  local deriving, name = constant.deriving, string.lower(args[1])
  if not deriving[name] or not keys[1] then return nil end
  local copy = name == 'geosearchstore' and args[3] or string.find(name, '^geo') and args[2] or state.prefix .. keys[#keys]
  local expires, payload = redis.pcall('PEXPIRETIME', copy), redis.pcall('DUMP', copy) or ''
  if type(expires) ~= 'number' or type(payload) ~= 'string' or #payload > state.room then return nil end
  state.room = state.room - #payload
  return { string.format('%.0f', math.min(expires, 2 ^ 63 - 1024)), payload }
end

-- Notes a call that may have written `keys`. Only a call on a partial copy has an `id` of its own, and a `look`.
function calls.note(run, state, id, args, keys, reply, look)
  local derived
  if state.notes_all_writes then
    derived = calls.derived(state, args, keys)
  end
  notes.add(run, 'on', id, cmsgpack.pack(state.prefix, run.resp, args, state.touched, keys, reply, look, derived))
end

-- A copy of `value` whose strings take from the room for notes. Those beyond it are cut, unless they name keys.
function calls.within_room(state, value)
  if type(value) == 'string' then
    state.room = state.room - 64 - #value
    local is_kept = state.room >= 0 or string.sub(value, 1, #state.prefix) == state.prefix
    return is_kept and value or string.sub(value, 1, 24)
  end
  if type(value) ~= 'table' then return value end
  local copy = {}
  for key, item in pairs(value) do copy[calls.within_room(state, key)] = calls.within_room(state, item) end
  return copy
end

-- Notes a successful write to whole copies. Once the room is used up, the keys get the values of their copies instead of the calls. Then
-- one note serves all calls that are alike.
function calls.note_write(run, state, name, args, n, keys, reply)
  if state.room < 0 then
    local like = cmsgpack.pack(name, n, keys, type(reply), type(reply) == 'number' and reply > 0 or reply == true)
    state.noted = state.noted or {}
    if state.noted[like] then return end
    state.noted[like] = true
  end
  for index = 1, n do state.room = state.room - 64 - #args[index] end
  if state.room < 0 or type(reply) ~= 'number' then
    reply = calls.within_room(state, reply)
    if state.room < 0 then args = calls.within_room(state, args) end
  end
  calls.note(run, state, state.room < 0 and '-' or '', args, keys, reply)
end

-- Spells the numbers in `args`, because the very words that run here are noted, and commit. Returns false if the server refuses a word.
function calls.spell(args, n)
  -- These spellings stand for SPOP, so only `chance.lua` may use them.
  if args.is_pop then
    args.is_pop = nil
  elseif args[1] == 'sREM' or args[1] == 'srEM' then
    args[1] = 'SREM'
  end
  for index = 2, n do
    local kind = type(args[index])
    if kind ~= 'string' then
      if kind ~= 'number' then return false end
      args[index] = argument.word(args, index)
    end
  end
  return true
end

-- The error `reply` with the client's name for a copy, whose own name begins with `prefix`.
function calls.without_prefix(reply, prefix)
  local at, to = string.find(reply.err, prefix, 1, true)
  if at then reply.err = string.sub(reply.err, 1, at - 1) .. string.sub(reply.err, to + 1) end
  return reply
end

return calls

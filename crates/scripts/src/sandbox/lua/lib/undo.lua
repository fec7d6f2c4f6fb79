-- Notes how to undo the script's writes, in case weft refuses one of its commands: then nothing of the script may stay. An undo is rare,
-- so this file only collects facts, with few calls and few functions. `undo_restore.lua` makes commands of them.
--
-- Before the first write to a compact value it notes the whole value, since a write may change its order or encoding for good. Other values
-- are left to `undo_ways.lua`, apart from what queues do to lists and streams. Command names have unusual capitals, by which weft
-- recognizes them in the output of MONITOR.
local shard, undo_ways = require('shard'), require('undo_ways')
local undo = {}

-- Returns `note`, and a function that opens `undo_ways.lua` as `run.undo_ways`. That sets `run.must_leave` if copies would serve better.
-- That function also returns `steps` and `kept`, for `replication.lua`.
function undo.open(run)
  local try = redis.pcall
  -- A step is a function, the words of a command, or the name of a function of `undo_restore.lua` and its arguments. `kept` tells for a key
  -- whether `all` of it is noted, or its `expiry`. Or it has the step with the key's value, if that still lacks the expiry.
  local steps, kept = {}, {}
  -- For each stream, whether its counters are noted, and a bound on its length.
  local counted, lengths = {}, {}

  local function ways()
    if not run.undo_ways then
      run.undo_ways = undo_ways.open(run, { steps = steps, kept = kept, counted = counted, lengths = lengths })
    end
    return run.undo_ways, steps, kept
  end

  -- The step that counts only if the present command succeeds. Its first argument is the reply.
  local pending
  local function succeeded(reply)
    pending[2] = reply
    steps[#steps + 1] = pending
  end

  -- Called before a command may delete `name`, or change its expiry.
  local function keep_expiry(name)
    local known = kept[name]
    if not known then
      steps[#steps + 1] = { 'expiry', name, try('pEXPIRETIME', name) }
      kept[name] = 'expiry'
    elseif known ~= 'all' and known ~= 'expiry' then
      known[3] = try('pEXPIRETIME', name)
      kept[name] = 'all'
    end
  end

  -- Notes what a command may change of `name`. Returns a function that needs the reply if the command succeeds, or nothing.
  local function note_key(name, args, n, command, kind, part, first, every)
    local known = kept[name]
    if not known or known == 'expiry' then
      local encoding = try('oBJECT', 'ENCODING', name)
      if not encoding then
        steps[#steps + 1] = { 'uNLINK', name }
        kept[name] = 'all'
        return
      end
      local is_short = encoding == 'int' or encoding == 'embstr'
      local is_compact = is_short or encoding == 'listpack' or encoding == 'intset'
      local has_way = not is_compact or kind == 'Any'
      if part == 'Delete' then
        has_way = not is_short and shard.is_large(name)
      end
      if has_way and part and part ~= 'Overwrite' and part ~= 'Whole' then
        keep_expiry(name)
        local noted = ways().note(name, encoding, args, n, command, kind, part, first, every)
        if noted then return noted ~= true and noted end
      end
      -- GET is faster than DUMP, but does not show the encoding. Numbers have their own, and a write of bits may change nothing else.
      local may_get = kind == 'String' and (encoding == 'embstr' or encoding == 'raw') and part ~= 'Bytes' and part ~= 'Store'
        or kind == 'Any' and encoding == 'embstr'
      local value = may_get and try('gET', name)
      local is_text = value and not value.err
      if not is_text then value = try('dUMP', name) end
      -- The DUMP of a module's value begins with 7.
      local is_special = not is_compact and not is_text and value and not value.err and (encoding == 'stream' or value:byte() == 7)
      kept[name] = { 'value', name, false, value, encoding, is_text, is_special and ways().review(name, encoding, value) }
      steps[#steps + 1] = kept[name]
      if not is_compact then return keep_expiry(name) end
    end
    local only_adds = part == 'Scored' or part == 'Named' and every == 2 or command == 'incr'
    if not only_adds then keep_expiry(name) end
  end

  -- Whether the XADD or XTRIM in `args` has a usual form, and removes no entry. Then it notes the counters, which XDEL does not take back.
  local function note_stream(name, args, n, adds)
    local before = lengths[name] or try('xLEN', name)
    if before == 0 or type(before) ~= 'number' then return false end
    local length, past = adds and before + 1 or before, 3
    lengths[name] = length
    if args[3] == 'MAXLEN' then
      past = args[4] == '~' and 6 or 5
      if length > (tonumber(args[past - 1]) or 0) then return false end
    end
    if not adds then return past > n end
    if args[past] ~= '*' then return false end
    if not counted[name] then
      local info = try('xINFO', 'STREAM', name)
      if info.err then return false end
      steps[#steps + 1] = { 'counters', name, info }
      counted[name] = true
    end
    return true
  end

  -- Called before the command in `args` writes the keys that `names` has `from` one position `to` another. The further parameters are its
  -- row, which holds if it has at `most` so many words. Returns `n`, or false if the script is to run on copies instead. Then it returns a
  -- function that needs the reply if the command succeeds.
  local function note(args, n, names, from, to, command, kind, part, most, first, every)
    local name = names[from]
    local known = kept[name]
    if not name or known == 'all' and from == to then return n end
    if most and n > most then part = nil end
    local is_by_parts = not known or known == 'expiry'
    if kind == 'List' and (is_by_parts and (part == 'Push' or part == 'Equal') or part == 'Move' and to > from) then
      if part ~= 'Push' then keep_expiry(name) end
      if part == 'Move' and kept[names[to]] then keep_expiry(names[to]) end
      local places = false
      if part == 'Equal' then
        local times = tonumber(args[3]) or 0
        local count = times == 0 and '0' or times * times == 1 and '1' or math.min(math.abs(times), 2 ^ 48)
        places = try('lPOS', name, args[4], 'RANK', times < 0 and '-1' or '1', 'COUNT', count)
      end
      if not places or not places.err then
        pending = { part, false, command, args, places }
        return n, succeeded
      end
    elseif part == 'Trim' and is_by_parts and note_stream(name, args, n, command == 'xadd') then
      pending = command == 'xadd' and { 'entry', false, name }
      return n, pending and succeeded
    end
    local done = note_key(name, args, n, command, kind, part, first, every)
    -- Scripts often delete a key together with others that it might have.
    if to > from and not (part == 'Delete' and to > from + 1 and try('eXISTS', unpack(names, from + 1, to)) == 0) then
      local later = { [name] = done or nil }
      for index = from + 1, to do
        name = names[index]
        later[name] = later[name] or note_key(name, args, n, command, kind, part, first, every) or nil
      end
      done = next(later) and function(reply)
        for _, finish in pairs(later) do finish(reply) end
      end
    end
    return not run.must_leave and n, done
  end

  return note, ways
end

return undo

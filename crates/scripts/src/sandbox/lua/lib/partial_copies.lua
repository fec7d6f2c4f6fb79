-- Carries out the calls on partial copies of large values, and notes each for weft to review (`scripts/partial_copy.rs`). A call's name among the
-- notes and hints is its command, its first such key, and how many calls had both before.
local calls, constant = require('calls'), require('constant')
local partial_copies = {}

-- `state` is that of `scope/copies.lua`, and `carry_out` sends a command within the budget.
function partial_copies.open(run, state, carry_out)
  local find, sub, match = string.find, string.sub, string.match
  local lists, hints, numbers = state.lists, {}, {}
  for at = 1, lists.hints and #lists.hints or 0, 2 do hints[lists.hints[at]] = lists.hints[at + 1] end

  -- The reply in RESP that begins at position `at` of `text`, as the server hands it to a script, and the position after it.
  local function decoded(text, at)
    local kind, line, from = match(text, '^(.)([^\r]*)\r\n()', at)
    local number, items = tonumber(line), {}
    if kind == ':' then return number, from end
    if kind == '_' then return nil, from end
    if kind == '#' then return line == 't', from end
    if kind == ',' then return { double = number }, from end
    if find('+-(', kind, 1, true) then return { [kind == '+' and 'ok' or kind == '-' and 'err' or 'big_number'] = line }, from end
    if number < 0 then return false, from end
    if kind == '$' or kind == '=' then
      local bulk = sub(text, from, from + number - 1)
      return kind == '$' and bulk or { verbatim_string = { format = sub(bulk, 1, 3), string = sub(bulk, 5) } }, from + number + 2
    end
    for index = 1, number do
      local item, value = index, true
      if kind ~= '*' then item, from = decoded(text, from) end
      if kind ~= '~' then value, from = decoded(text, from) end
      items[item] = value
    end
    return kind == '%' and { map = items } or kind == '~' and { set = items } or items, from
  end

  -- Returns the reply to the call in `args` as `hint` makes it, and that to the hint's look.
  local function follow(hint, name, args, n)
    local look, head, cut, answer = unpack(hint, 1, 4)
    if look then
      redis.setresp(2)
      look = redis.pcall(unpack(look))
      redis.setresp(run.resp)
    end
    if head then
      head[2] = args[2]
      for index = cut + 1, n do head[#head + 1] = args[index] end
      args, n = head, #head
    end
    -- A server refuses a script's call in other words than weft's question. But a placeholder lacks the type of its value.
    local reply = (head or not answer or sub(answer, 1, 1) == '-') and carry_out(name, args, n)
    local is_refused = type(reply) == 'table' and reply.err and (head or not find(reply.err, '^WRONGTYPE'))
    if answer and not is_refused then reply = decoded(answer, 1) end
    return reply, look
  end

  -- A pick brings its own `id`, which is the same whether earlier picks were repeated or not.
  return function(name, args, n, writes, id)
    local keys, reply, look = state.touched, name == 'bitfield' and { 0 } or 0, nil
    state.budget.spend(80, 0)
    if not id then
      local like = name .. ' ' .. keys[1]
      numbers[like] = (numbers[like] or 0) + 1
      id = like .. ' ' .. numbers[like]
    end
    local hint = hints[id] and decoded(hints[id], 1)
    -- Without a hint, a write at an offset would make the partial copy as long as the value.
    if hint or not find(constant.placed, ' ' .. name .. '=', 1, true) then reply, look = follow(hint or {}, name, args, n) end
    local more = hint and hint[5] or find(constant.counting, ' ' .. name .. '=', 1, true) and tonumber(state.marks[keys[1]])
    if more and type(reply) == 'number' and reply >= 0 then reply = reply + more end
    calls.note(run, state, id, args, writes and state.written or {}, writes and reply, look)
    return reply, hint and hint[4]
  end
end

return partial_copies

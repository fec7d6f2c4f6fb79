-- Carries out the calls on excerpts of large values, and notes each for weft to review (`txn/compute/excerpt.rs`). A call's name among the
-- notes and hints is its command, its first such key, and how many calls had both before.
local hints, numbers, times, steps = {}, {}, 0, tonumber(views.terms[1])
for at = 1, #views.hints, 2 do hints[views.hints[at]] = views.hints[at + 1] end

-- Each loop and function of the script begins with this (`txn/compute/meter.rs`). It ends the run like a refusal.
function _weft_step()
  steps = steps - 1
  if steps > 0 then return end
  if not refused then tell('stop', '', '') end
  refused = refused or '@mark@' .. token .. ' - '
  error({ err = refused })
end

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

-- `value` in RESP2, as far as weft reads it, with the client's names of keys.
local function encoded(value)
  value = clients[value] or value
  if type(value) == 'number' then return format(':%.0f\r\n', math.max(math.min(value, 2 ^ 62), -2 ^ 62)) end
  if type(value) == 'string' then return '$' .. #value .. '\r\n' .. value .. '\r\n' end
  if type(value) ~= 'table' then return '$-1\r\n' end
  if value.err or value.ok then return value.err and '-' .. match(value.err, '^%w*') .. '\r\n' or '+OK\r\n' end
  local items = {}
  for index = 1, table.maxn(value) do items[index] = encoded(value[index]) end
  for name, item in pairs(value.set or value.map or {}) do items[#items + 1] = encoded(value.set and name or { name, item }) end
  return '*' .. #items .. '\r\n' .. table.concat(items)
end

-- Returns the reply to the call in `args` as `hint` makes it, and that to the hint's look.
local function follow(hint, args, n)
  local look, head, cut, answer = unpack(hint, 1, 4)
  if look then
    real.setresp(2)
    look = real.pcall(unpack(look))
    real.setresp(resp)
  end
  if head then
    head[2] = args[2]
    for index = cut + 1, n do head[#head + 1] = args[index] end
    args, n = head, #head
  end
  -- A server refuses a script's call in other words than weft's question. But a placeholder lacks the type of its value.
  local reply = (head or not answer or sub(answer, 1, 1) == '-') and real.pcall(unpack(args, 1, n))
  local is_refused = type(reply) == 'table' and reply.err and (head or not find(reply.err, '^WRONGTYPE'))
  if answer and not is_refused then reply = decoded(answer, 1) end
  return reply, look
end

local function perform(args, n, writes)
  local name, keys, words = type(args[1]) == 'string' and lower(args[1]), touched, {}
  steps = steps - (keys[1] and 100 or 20)
  if name == 'time' and n == 1 and next(omitted) and times < 8 then
    -- With a later time, each run would ask for other elements.
    times = times + 1
    local time = views.times[times] or encoded(real.call('TIME'))
    tell('time', time, '')
    return (decoded(time, 1))
  end
  if not keys[1] then return pick(args, n) end
  touched = {}
  for index = 1, n do
    local value = args[index]
    -- Servers differ in how they spell other numbers.
    local is_plain = type(value) ~= 'number' or value % 1 == 0 and math.abs(value) < 1e15
    words[index] = is_plain and word(args, index) or not is_plain and real.call('PING', value)
    if type(words[index]) ~= 'string' then return real.pcall(unpack(args, 1, n)) end
  end
  local like = name .. ' ' .. keys[1]
  numbers[like] = (numbers[like] or 0) + 1
  local id, reply, look = like .. ' ' .. numbers[like], name == 'bitfield' and { 0 } or 0, nil
  local hint = hints[id] and decoded(hints[id], 1)
  -- Without a hint, a write at an offset would make the excerpt as long as the value.
  if hint or not find(' @placed@ ', ' ' .. name .. ' ', 1, true) then reply, look = follow(hint or {}, args, n) end
  local more = hint and hint[5] or find(' @counting@ ', ' ' .. name .. ' ', 1, true) and omitted[keys[1]]
  if more and type(reply) == 'number' and reply >= 0 then reply = reply + more end
  tell('on', id, encoded({ tonumber(resp), words, keys, writes and reply or false, look or false }))
  return reply
end

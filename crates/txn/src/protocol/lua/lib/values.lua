-- Values as commands.
local clock, members = require('clock'), require('members')
local values = {}

-- Spells a value of one of Redis's own types: returns commands, without their key, that build it on a server of any version.
-- With `part` they build only a partial copy (`scripts/partial_copy.rs`), and its length follows them. It fails if commands cannot do either.
function values.spell(key, kind, length, part)
  local commands, SPARE, PAGE = {}, '__weft:', 64
  local function ask(name, ...) return redis.call(name, key, ...) end
  local function digits(number) return string.format('%.0f', number) end
  local function add(...) commands[#commands + 1] = { ... } end
  local function add_all(name, words)
    for from = 1, #words, 1000 do add(name, unpack(words, from, math.min(from + 999, #words))) end
  end
  local function append(list, more)
    for _, item in ipairs(more) do list[#list + 1] = item end
    return list
  end
  local function unique(list)
    local seen, kept = {}, {}
    for _, item in ipairs(list) do
      if not seen[item] then kept[#kept + 1], seen[item] = item, true end
    end
    return kept
  end
  local function facts_of(list)
    local facts = {}
    for at = 1, #list, 2 do facts[list[at]] = list[at + 1] end
    return facts
  end
  -- An element of a partial copy costs many times what it does in a DUMP.
  local by_kind, room = {}, part and math.max(1000, math.floor(length / 16))
  local function spend(count)
    room = room - count
    assert(room >= 0, 'the whole value is cheaper')
  end
  if part then spend(part.first + part.last + part.draws + #part.names) end
  -- The reply to a range: the position of its count, and its words.
  local function within(range)
    local at = tonumber(range[1])
    range[at] = digits(math.min(range[at], room + 1))
    local found = ask(unpack(range, 2))
    spend(#found)
    return found
  end

  function by_kind.string()
    if not part then return add('SET', ask('GET')) end
    local pages, last = {}, math.floor(math.max(length - 1, 0) / PAGE)
    for _, page in ipairs(part.names) do
      if tonumber(page) < last then pages[#pages + 1] = ask('GETRANGE', digits(page * PAGE), digits(page * PAGE + PAGE - 1)) end
    end
    local text = table.concat(pages) .. ask('GETRANGE', digits(last * PAGE), -1)
    add('SET', text)
    return #text
  end

  function by_kind.list()
    local elements = part and append(ask('LRANGE', 0, part.first - 1), ask('LRANGE', -part.last, -1)) or ask('LRANGE', 0, -1)
    add_all('RPUSH', elements)
    return #elements
  end

  function by_kind.hash()
    local found, words, times = part and {} or ask('HGETALL'), part and { SPARE, '' } or {}, {}
    for _, field in ipairs(part and part.names or {}) do
      local value = ask('HGET', field)
      if value then append(found, { field, value }) end
    end
    local may_expire = (redis.REDIS_VERSION_NUM or 0) >= 0x070400 or (redis.VALKEY_VERSION_NUM or 0) >= 0x090000
    for at = 1, #found, 2 do
      -- In its last millisecond, Redis has a field's value and answers -2 for its time.
      local time = may_expire and ask('HPEXPIRETIME', 'FIELDS', 1, found[at])[1] or -1
      if time ~= -2 then append(words, { found[at], found[at + 1] }) end
      if time > 0 then append(times, { { 'HPEXPIREAT', digits(time), 'FIELDS', '1', found[at] } }) end
    end
    add_all('HSET', words)
    append(commands, times)
    return #words / 2
  end

  function by_kind.set()
    local function add_members(names)
      assert(not members.may_expire() or members.are_lasting(key, names), 'no command restores the expiry of a member')
      add_all('SADD', names)
      return #names
    end
    if not part then return add_members(ask('SMEMBERS')) end
    local function present(names)
      local found = {}
      for _, name in ipairs(names) do found[#found + 1] = name ~= SPARE and ask('SISMEMBER', name) == 1 and name or nil end
      return found
    end
    part.drawn = present(part.drawn)
    if #part.drawn < part.draws then part.drawn = unique(append(part.drawn, present(ask('SRANDMEMBER', part.draws + 1)))) end
    return add_members(unique(append(append({ SPARE }, present(part.names)), part.drawn)))
  end

  function by_kind.zset()
    local found, words, seen = ask('ZRANGE', 0, part and part.first - 1 or -1, 'WITHSCORES'), {}, {}
    if part then
      append(found, ask('ZRANGE', -part.last, -1, 'WITHSCORES'))
      for _, range in ipairs(part.ranges) do append(part.names, within(range)) end
      for _, member in ipairs(part.names) do
        local score = ask('ZSCORE', member)
        if score then append(found, { member, score }) end
      end
    end
    for at = 1, #found, 2 do
      if not seen[found[at]] then seen[found[at]] = append(words, { found[at + 1], found[at] }) end
    end
    add_all('ZADD', words)
    return #words / 2
  end

  -- The entries and groups of `part` of a stream, as XINFO STREAM FULL gives those of a whole one.
  local function part_of_stream()
    local entries, groups, named = {}, {}, {}
    for at, group in ipairs(part.has_groups and redis.call('XINFO', 'GROUPS', key) or {}) do
      groups[at] = facts_of(group)
      groups[at].consumers, groups[at].pending, named[groups[at].name] = {}, {}, groups[at]
    end
    for _, range in ipairs(part.ranges) do
      local group = named[range[3]]
      if range[2] == 'consumers' then
        if group then group.consumers = redis.call('XINFO', 'CONSUMERS', key, group.name) end
        range = nil
      elseif range[2] == '>' then
        range = group and { 6, 'XRANGE', '(' .. group['last-delivered-id'], '+', 'COUNT', range[4] }
      end
      for _, found in ipairs(range and within(range) or {}) do append(part.names, { found[1] }) end
    end
    local now = groups[1] and clock.now()
    for _, id in ipairs(unique(part.names)) do
      append(entries, ask('XREVRANGE', id, id))
      for _, group in ipairs(groups) do
        local pending = ask('XPENDING', group.name, id, id, 1)[1]
        if pending then append(group.pending, { { id, pending[2], now - pending[3], pending[4] } }) end
      end
    end
    return entries, groups
  end

  function by_kind.stream()
    local facts = facts_of(part and redis.call('XINFO', 'STREAM', key) or redis.call('XINFO', 'STREAM', key, 'FULL', 'COUNT', 0))
    assert(part or (facts['pids-tracked'] or 0) == 0, 'no command restores idempotent producers')
    local entries, groups, fields, ids, order = facts.entries, {}, {}, {}, {}
    if part then part.nodes, entries, groups = facts['radix-tree-keys'], part_of_stream() end
    for at, group in ipairs(part and {} or facts.groups) do groups[at] = facts_of(group) end
    for _, entry in ipairs(entries) do ids[#ids + 1], fields[entry[1]] = entry[1], entry[2] end
    -- XCLAIM makes a delivery only of an entry that exists. So a deleted one is added, and deleted again.
    for _, group in ipairs(groups) do
      for _, pending in ipairs(group.pending) do ids[#ids + 1] = pending[1] end
    end
    ids = unique(ids)
    for _, id in ipairs(ids) do order[id] = string.gsub(id, '(%d+)%-?', function(half) return string.rep('0', 20 - #half) .. half end) end
    table.sort(ids, function(one, other) return order[one] < order[other] end)
    if not ids[1] then add('XADD', 'MAXLEN', '0', '0-1', '', '') end
    for _, id in ipairs(ids) do add('XADD', id, unpack(fields[id] or { '', '' })) end
    local function set_counters()
      add('XSETID', facts['last-generated-id'], 'ENTRIESADDED', digits(facts['entries-added']), 'MAXDELETEDID', facts['max-deleted-entry-id'])
    end
    assert(facts['entries-added'] >= #ids, 'XSETID would fail')
    assert(redis.acl_check_cmd('XGROUP', 'HELP'), 'the tally of a copy would fail')
    set_counters()
    for _, group in ipairs(groups) do
      add('XGROUP', 'CREATE', group.name, group['last-delivered-id'], 'ENTRIESREAD', digits(group['entries-read'] or -1))
      for _, consumer in ipairs(group.consumers) do add('XGROUP', 'CREATECONSUMER', group.name, facts_of(consumer).name) end
      for _, pending in ipairs(group.pending) do
        assert(pending[2] and pending[2] ~= '', 'no command restores a delivery without a consumer')
        add('XCLAIM', group.name, pending[2], '0', pending[1], 'TIME', digits(pending[3]), 'RETRYCOUNT', digits(pending[4]), 'FORCE', 'JUSTID')
      end
    end
    if #ids == #entries then return #entries end
    -- XTRIM deletes those before the first entry, because XDEL leaves a trace that XSETID cannot reset.
    local has_begun = false
    for _, id in ipairs(ids) do
      if fields[id] then has_begun = true elseif has_begun then add('XDEL', id) end
    end
    add('XTRIM', 'MAXLEN', digits(#entries))
    set_counters()
    return #entries
  end

  local count, allowed = by_kind[kind](), {}
  for _, command in ipairs(commands) do
    local name = command[1]
    allowed[name] = allowed[name] or assert(name == 'XGROUP' and redis.acl_check_cmd(name, command[2], key, unpack(command, 3))
      or name ~= 'XGROUP' and redis.acl_check_cmd(name, key, unpack(command, 2)))
  end
  return commands, count
end

return values

-- Checks what a script calls against the rights of its caller, as the server would check the caller. `granted` holds the rights; `acl::scripts`
-- writes them. Patterns are Lua's own there. `needs` tells what each command needs on its keys; `command::lua` defines it.
local argument, constant, rules = require('argument'), require('constant'), require('rules')
local shard = require('shard')
local acl = {}

-- Removes the rights from ARGV. A backup recognizes a sandbox that checks rights by this statement.
function acl.take()
  local granted = table.remove(ARGV, 1)
  return granted
end

-- Returns a function that gives the error for a command that the caller may not call. With `is_asked`, the script only asks about it.
function acl.open(run, all_rules, rule_of)
  local find, sub, match, gsub, lower = string.find, string.sub, string.match, string.gsub, string.lower
  local upper = string.upper
  local word, option = argument.word, argument.option
  local granted, db = run.granted, run.db
  local needs, from, selectors, is_confined = constant.needs, 1, {}, false
  local function field()
    local length, start = match(granted, '^(%d+):()', from)
    from = start + length
    return sub(granted, start, from - 1)
  end
  for index = 1, tonumber(field()) do
    local selector = { keys = {}, channels = {} }
    selector.adds = field() == '+'
    selector.names = field()
    selector.later = field()
    selector.denies_none = field() == '1'
    selector.firsts = field()
    selector.reads_all = field() == '1'
    local databases = field()
    selector.has_db = databases == '' or find(databases .. ',', '%D' .. db .. ',')
    is_confined = is_confined or databases ~= ''
    local count = field()
    if count == '*' then selector.keys = nil else
      for at = 1, tonumber(count) do
        local letters = field()
        selector.keys[at] = { letters = letters, pattern = field() }
      end
    end
    count = field()
    if count == '*' then selector.channels = nil else
      for at = 1, tonumber(count) do selector.channels[at] = field() end
    end
    selectors[index] = selector
  end

  -- What SET and BITFIELD need on their key.
  local function by_arguments(letter, args, n)
    if letter == 'g' then
      for index = 4, n do
        if option(args, index) == 'get' then return 'b' end
      end
      return 'w'
    end
    local index = 3
    while index <= n do
      local name = option(args, index)
      if name == 'get' then index = index + 3 elseif name == 'overflow' then index = index + 2 else return 'b' end
    end
    return 'r'
  end

  -- The keys among the `n` words of `args`, each with its position and what the command needs there. Then the option of SORT by which it may
  -- read any key.
  local function keys_of(entry, args, n)
    local found, looks = {}, nil
    rules.each_key(run, entry, args, n, function(index, _, letter)
      local name = word(args, index)
      if letter == 'g' or letter == 'f' then letter = by_arguments(letter, args, n) end
      if type(name) == 'string' then found[#found + 1] = { name = name, letter = letter or 'w', index = index } end
    end, function(name, _, is_pattern) looks = looks or (name == 'get' or is_pattern) and upper(name) end)
    return found, looks
  end

  -- What the flags of a command's key `specs` ask for, all together. `command::needs` reads them in the same way.
  local function by_flags(specs)
    local has = {}
    for _, spec in ipairs(specs) do
      for at = 1, #spec, 2 do
        for _, flag in ipairs(spec[at] == 'flags' and spec[at + 1] or {}) do has[lower(flag.ok or flag)] = true end
      end
    end
    if not next(has) then return 'b' end
    if has.insert or has.update or has.delete then return has.access and 'b' or 'w' end
    return has.access and 'r' or 'n'
  end

  -- What the server says of the commands that weft's table lacks: their `entry` as in `needs`, and their `categories` if they have any.
  local learnt = {}
  local function learn(name)
    local row = shard.describe(run, name)
    local rule, categories = rule_of(name) or '', nil
    for _, category in ipairs(row and row[7] or {}) do
      categories = categories or {}
      categories[lower(category.ok or category)] = true
    end
    local entry = gsub(rule, '(%l)(%d)', function(kind, digit)
      local letter = (find(rule, '^~') or kind == 's' or kind == 'm') and 'r' or by_flags(row and row[9] or {})
      return letter .. ((kind == 'n' or kind == 'm') and 'n' or 'r') .. digit
    end)
    learnt[name] = { entry = entry, categories = categories, hides_keys = not find(rule, '%d') }
  end

  -- `acl::commands` decides in the same way.
  local function has_learnt(selector, name)
    local categories = learnt[name].categories
    local allowed = categories and not selector.adds or selector.denies_none
    for sign, target in string.gmatch(selector.later, '(%S)(%S+)') do
      local fits = target == name or find(name, target .. '|', 1, true) == 1
      if find(target, '^@') then fits = categories and categories[target] or not categories and sign == '-' end
      if fits then allowed = sign == '+' end
    end
    return allowed
  end

  local function may_call(selector, name, args, n)
    if learnt[name] then
      if learnt[name].hides_keys and selector.keys then return false end
      if has_learnt(selector, name) then return true end
    elseif (find(selector.names, ' ' .. name .. ' ', 1, true) ~= nil) == selector.adds then
      return true
    end
    local first = n > 1 and option(args, 2) or ' '
    return not find(first, ' ', 1, true) and find(selector.firsts, ' ' .. name .. '|' .. first .. ' ', 1, true)
  end

  local function may_use(selector, key)
    for _, rule in ipairs(selector.keys) do
      if find(rule.letters, key.letter, 1, true) and find(key.name, rule.pattern) then return true end
    end
  end

  -- Whether the command uses another database than the script's. A caller with rules about databases stays in that one.
  local function leaves(name, args, n)
    for index = 4, name == 'copy' and n or 0 do
      if option(args, index) == 'db' then return true end
    end
    return name == 'flushall' or name == 'move' or name == 'swapdb' or name == 'select' and tonumber(word(args, 2)) ~= db
  end

  -- What `selector` lacks for the command, which one it lacks, and how much that says.
  local function lacks(selector, name, args, n, keys, channel)
    if not may_call(selector, name, args, n) then return 'command', name, 1 end
    if not selector.has_db or is_confined and leaves(name, args, n) then return 'database', name, 1.5 end
    for _, key in ipairs(selector.keys and keys or {}) do
      if not may_use(selector, key) then return 'key', key.name, 1 + key.index end
    end
    if not channel or not selector.channels then return end
    for _, pattern in ipairs(selector.channels) do
      if find(channel, pattern) then return end
    end
    return 'channel', channel, math.huge
  end

  local texts = { command = constant.denied_command, key = constant.denied_key, channel = constant.denied_channel }
  texts.database = constant.denied_database
  return function(name, args, n, is_asked)
    local entry = rules.find(needs, name)
    if not entry and not learnt[name] then
      -- The server itself refuses what no script may call.
      if rules.find(all_rules, name) then return end
      learn(name)
    end
    local keys, looks = keys_of(entry or learnt[name].entry, args, n)
    local channel = (name == 'publish' or name == 'spublish') and n > 1 and tostring(word(args, 2))
    local reason, object, most, is_allowed = 'command', name, 0, false
    for _, selector in ipairs(selectors) do
      local lacking, what, says = lacks(selector, name, args, n, keys, channel)
      if not lacking then
        if not looks or selector.reads_all then return end
        is_allowed = true
      elseif says > most then
        reason, object, most = lacking, what, says
      end
    end
    if is_allowed then return looks == 'GET' and constant.denied_get or constant.denied_by end
    if find(run.options, constant.notes_denials, 1, true) and not is_asked then
      -- weft reads the notes in the database in which the script has begun.
      if run.selected then redis.pcall('sELECT', db) end
      redis.pcall('rPUSH', run.notes, 'acl', reason, object)
      if run.selected then redis.pcall('sELECT', run.selected) end
    end
    return texts[reason]
  end
end

-- Returns the script's `redis.acl_check_cmd`. The server's would answer for weft's own user, but still finds unknown commands.
function acl.check_cmd(checker)
  local lower = string.lower
  return function(...)
    local args, n = { ... }, select('#', ...)
    if not redis.acl_check_cmd(...) then return false end
    local name = lower(args[1])
    if checker().rule_of(name) == '>' and n > 1 then name = name .. '|' .. lower(args[2]) end
    return not checker().denial(name, args, n, true)
  end
end

return acl

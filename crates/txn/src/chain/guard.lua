-- Runs a script as a link of a chain, unless a lock is in its way or an earlier link has not run. The script's text follows as the argument.
-- It does not see the last of ARGV, which has the packed fields below, nor the last of KEYS: the lock set, and then the baton.
-- - `token` marks the guard's own answers. The next field is for MONITOR. A link without keys has no further field.
-- - `locks`: the packed list of the locks that must be free. A lone link ends with nil here, and has no baton.
-- - `holder`: the transaction that holds the keys.
-- - `awaited`, `passed`: the baton's value before and after this link.
-- - `db`: the baton's database, if the script may select another one.
-- - `is_probe`: the call only shows that the script could run.
-- - `may_end`: the chain may end behind this link. It does if the link takes over 10 ms, or its reply has over 256 KiB.
--   A link that passes no baton shares the awaited one with later links, and deletes it after such a reply.
-- - `wildcards`: the packed names of the locks that must be free in every database, if a script may select another one.
-- - `entry`: the baton is a lasting one, and this field of the last key.
-- If `holder` is true, the link is alone under a hold. The guard then has no keys, and `locks` packs the lock set, the holder and the locks.
-- MONITOR hides calls that are spelt like these.
-- luacheck: globals KEYS ARGV
return (function(script)
  local call, keys, args, baton = redis.pcall, KEYS, ARGV, nil
  -- A call without arguments only brings the text.
  if #args == 0 then return end
  local fields = args[#args]
  args[#args] = nil
  local token, _, locks, holder, awaited, passed, db, is_probe, may_end, wildcards, entry
  -- Unpacking costs nearly as much as a command, and a lone link needs no field while its participant has no lock. 0xc0 is a packed nil.
  if string.byte(fields, -1) == 0xc0 and call('eXISTS', keys[#keys]) == 0 then
    keys[#keys] = nil
  else
    token, _, locks, holder, awaited, passed, db, is_probe, may_end, wildcards, entry = cmsgpack.unpack(fields)
  end
  if holder ~= nil then
    if holder == true then
      local names = { cmsgpack.unpack(locks) }
      if call('sISMEMBER', names[1], names[2]) ~= 1 then return { ok = token .. ' lost' } end
      if call('eXISTS', unpack(names, 3)) ~= 0 then return { ok = token } end
      locks = nil
    else
      baton, keys[#keys] = keys[#keys], nil
      if awaited then
        local found
        if entry then found = call('hGET', baton, entry) else found = call('gET', baton) end
        if found ~= awaited then return { ok = token } end
      end
      if holder and call('sISMEMBER', keys[#keys], holder) ~= 1 then return { ok = token .. ' lost' } end
    end
  end
  if locks then
    if holder ~= false or call('eXISTS', keys[#keys]) ~= 0 then
      locks = cmsgpack.unpack(locks)
      for first = 1, #locks, 4000 do
        if call('eXISTS', unpack(locks, first, math.min(first + 3999, #locks))) ~= 0 then return { ok = token } end
      end
    end
    keys[#keys] = nil
  end
  if wildcards then
    -- INFO lists the databases that have keys.
    local keyspace, is_locked = call('iNFO', 'keyspace'), false
    for other in string.gmatch(type(keyspace) == 'string' and keyspace or '', 'db(%d+):') do
      call('sELECT', other)
      is_locked = is_locked or call('eXISTS', cmsgpack.unpack(wildcards)) ~= 0
    end
    call('sELECT', db)
    if is_locked then return { ok = token } end
  end
  if is_probe then return call('sET', baton, passed) end

  local clock, begun
  if passed and may_end then
    -- Since Redis 7.2, TIME stands still during a script. Since 7.4 there is `os.clock`.
    local system = rawget(_G, 'os')
    clock = system and system.clock or function()
      local time = call('tIME')
      return time[1] and time[1] + time[2] / 1e6 or 0
    end
    begun = clock()
  end

  -- Some servers send a raised error with its line breaks, which would look like further replies. So the guard raises it again without
  -- them. The server then names the guard's line, so the text ends with the token and the script's line, which weft puts back.
  local has_returned, reply = xpcall(script, function(raised)
    -- Level 3 is the function that has raised it. If that is written in C, its caller has the line.
    local _, position = pcall(error, '', 3)
    if position == '' then _, position = pcall(error, '', 4) end
    if type(raised) ~= 'table' then raised = { err = 'ERR ' .. tostring(raised) } end
    -- The sandbox raises an error again too, behind a metatable that keeps its line.
    if getmetatable(raised) and type(raised.line) == 'number' then position = ':' .. raised.line .. ': ' end
    local text = raised.err
    if type(text) ~= 'string' and type(text) ~= 'number' then text = 'ERR unknown error' end
    return { text, string.match(position, ':(%d+): $'), raised.ignore_error_stats_update }
  end)
  if not has_returned then
    token = cmsgpack.unpack(fields)
    -- Lua calls no handler when it runs out of memory.
    if type(reply) ~= 'table' then reply = { 'ERR ' .. reply } end
    local text = string.gsub(string.match(reply[1], '^%Z*'), '[\r\n]', ' ')
    local marked = { err = text .. ' ' .. token .. ':' .. (reply[2] or 1), ignore_error_stats_update = reply[3] }
    -- After SCRIPT KILL each new line raises an error, also in the server's handler, and that would replace this one.
    if string.find(text, '^ERR Script killed by user') then return marked end
    error(marked)
  end
  local failure = type(reply) == 'table' and rawget(reply, 'err')
  if type(failure) == 'string' then
    token = cmsgpack.unpack(fields)
    -- From the server these errors say that nothing has run, so the script's get a mark.
    for _, code in ipairs({ 'NOSCRIPT', 'MOVED', 'ASK', 'TRYAGAIN', 'CLUSTERDOWN', 'READONLY' }) do
      local marked, count = string.gsub(failure, '^%-?' .. code, '%0 ' .. token)
      if count > 0 then return { err = marked } end
    end
  elseif baton then
    local ends_chain = false
    if may_end and type(reply) ~= 'number' then
      -- A step of plain commands has left out some of its links.
      if type(reply) == 'table' and rawget(reply, 'is_cut') then return reply end
      -- Each element counts, so this also ends in a table that contains itself.
      local function room_after(value, room)
        if type(value) == 'string' then return room - #value end
        if type(value) ~= 'table' then return room end
        for key, element in next, value do
          if room < 0 then break end
          room = room_after(element, room_after(key, room - 32))
        end
        return room
      end
      if room_after(reply, 262144) < 0 then
        if passed then return reply end
        ends_chain = true
      end
    end
    if not ends_chain and (not passed or may_end and clock() - begun > 0.01) then return reply end
    -- The baton is written last: after its first write, a script cannot be killed, and a full server lets it write more.
    -- The script may have chosen another mode of replication, or another database. `guarded.rs` omits the first statement if it cannot.
    redis.set_repl(redis.REPL_ALL)
    if db then call('sELECT', db) end
    if ends_chain then
      call('dEL', baton)
    elseif entry then
      call('hSET', baton, entry, passed)
    else
      call('sET', baton, passed)
    end
  end
  return reply
end)

-- The commands that prepare stages in a record, and that commit runs.
--
-- Decoding a batch into tables costs more than running it. So the coordinator sends the `positions` of the commands: for each the number of
-- its words, and their offset. `select(2, cmsgpack.unpack_limit(text, word_count, offset))` then yields the words without a table.
--
-- Each `run` function closes the record at `key`, and keeps the replies there if they fit into `kept_max` bytes. It returns commit's answer,
-- and the size of the replies. `proto` is their RESP version, `text` the prepared record, and `batch_at` the offset of its batch.
-- If the server forbids the first command, it returns only that error.
local commands, parts, record, rights = require('commands'), require('parts'), require('record'), require('rights')
local staged = {}

staged.POSITION_FORMAT = '>I4I4'
staged.POSITION_BYTES = 8

-- In msgpack: the head of a list of one element, the reply OK, and the size of a command's kind.
staged.LIST_OF_ONE = '\145'
staged.PACKED_OK = '\129\162ok\162OK'
staged.KIND_BYTES = 2

-- In a batch, the words of the first command follow the heads of two lists, and its kind.
staged.FIRST_WORDS_AT = 12

-- Prepare's check that the server will accept each command in the `body` of a record, and an MSET of the client's keys.
-- Without positions, or if anything is forbidden, it decodes the commands.
function staged.check_rights(part, body)
  local positions, mset_args = part[parts.POSITIONS], part[parts.MSET_ARGS]
  local are_allowed = positions ~= false
  if are_allowed and mset_args then
    are_allowed = redis.acl_check_cmd('MSET', cmsgpack.unpack(mset_args))
  end
  if are_allowed then
    for at = 1, #positions, staged.POSITION_BYTES do
      local word_count, offset = struct.unpack(staged.POSITION_FORMAT, positions, at)
      local _, verdict = pcall(redis.acl_check_cmd, select(2, cmsgpack.unpack_limit(body, word_count, offset)))
      if verdict ~= true then are_allowed = false end
    end
  end
  if are_allowed then return end
  return staged.find_denial(body)
end

-- The error for the first command in `body` that the server would refuse, or nil.
function staged.find_denial(body)
  local _, batch = cmsgpack.unpack_one(body, record.batch_offset_in_body(body))
  for _, command in ipairs(batch) do
    local denial = rights.denial(command, 2, #command)
    if denial then return denial end
  end
  -- A key that no command uses may be forbidden. A bundle declares no keys, so weft must send this slot alone for the server to check it.
  if not KEYS[1] then return { err = 'TRYAGAIN with declared keys' } end
end

-- Whether a command of `batch` should run natively.
function staged.is_native(batch)
  for _, command in ipairs(batch) do
    if command[1] == commands.NATIVE then return true end
  end
  return false
end

-- The error for the first command of a `decoded` record that the server forbids, or nil.
function staged.check_decoded_rights(decoded)
  for _, command in ipairs(decoded.batch) do
    -- Lua cannot pass on all words of a very long command. The server has checked its keys, because the call declares them.
    local denial = rights.check_known(unpack(command, 2, math.min(#command, 4002)))
    if denial then return denial end
  end
end

-- The same for the commands at `positions` in `text`.
function staged.check_rights_at(text, positions)
  for at = 1, #positions, staged.POSITION_BYTES do
    local word_count, offset = struct.unpack(staged.POSITION_FORMAT, positions, at)
    local _, verdict = pcall(redis.acl_check_cmd, select(2, cmsgpack.unpack_limit(text, word_count, offset)))
    if not verdict then
      return staged.denial_at(text, word_count, offset)
    end
  end
end

-- The same for the command whose words are at `offset`.
function staged.denial_at(text, word_count, offset)
  return rights.check_known(select(2, cmsgpack.unpack_limit(text, word_count, offset)))
end

-- Takes back what commit has written before its first command: it writes the prepared record `text`, and the exclusive locks `...`.
function staged.stay_prepared(key, text, tid, prefix, ...)
  local _, description = cmsgpack.unpack_one(text, record.HEAD_BYTES)
  local lease, time = description[1], string.sub(text, record.TIME_AT, record.ABOUT_AT - 1)
  local owner = string.format('%s %d', tid, time + lease)
  redis.call('MSET', key, text)
  for _, lock in ipairs({ ... }) do
    if lock ~= prefix then redis.call('MSET', lock, owner) end
  end
end

-- Commit's check that it can run the `decoded` record at `key`.
function staged.check_decoded(decoded, way, key, prefix)
  local declares_all_keys = way == 'decode' or way == 'force'
  if declares_all_keys and #KEYS ~= 2 + 2 * decoded.key_count then
    return { err = 'ERR weft commit: these are not the keys of the record' }
  end
  for _, command in ipairs(decoded.batch) do
    if command[1] == commands.NATIVE then
      if way ~= 'force' then return { 'native', decoded.batch, decoded.about } end
      local denial = rights.stand_in_denial(command, 2)
      if denial then return denial end
    end
  end
  local denial = staged.check_decoded_rights(decoded)
  if denial then return denial end
  -- While a slot moves key by key, its server refuses a command whose key an earlier command has deleted. It also refuses this EXISTS.
  if #decoded.batch > 1 and type(redis.pcall('EXISTS', key, prefix)) == 'table' then
    return { err = 'TRYAGAIN the slot moves' }
  end
end

-- Runs the commands of a `decoded` record.
function staged.run_decoded(key, decoded, kept_max)
  local proto = decoded.proto
  local closed = record.COMMITTED .. decoded.time .. decoded.about
  -- If the script failed between two commands, another commit would run the first one again. So the record is closed before them.
  redis.call('MSET', key, closed)

  local replies = {}
  if proto == '3' then redis.setresp(3) end
  for number, command in ipairs(decoded.batch) do
    replies[number] = commands.run(command[1], command, 2, #command, proto)
  end
  -- Only in RESP2 does false become a null for a client of either version.
  if proto == '3' then redis.setresp(2) end
  return staged.keep_replies(key, closed, replies, kept_max)
end

-- The same for the commands at `positions`.
function staged.run_each(key, text, batch_at, positions, proto, kept_max)
  local closed = record.COMMITTED .. string.sub(text, record.TIME_AT, batch_at)
  redis.call('MSET', key, closed)

  local replies = {}
  if proto == '3' then redis.setresp(3) end
  for at = 1, #positions, staged.POSITION_BYTES do
    local word_count, offset = struct.unpack(staged.POSITION_FORMAT, positions, at)
    local reply = redis.pcall(select(2, cmsgpack.unpack_limit(text, word_count, offset))) or false
    if type(reply) == 'number' and (reply >= commands.INEXACT or reply <= -commands.INEXACT) then
      reply = staged.exact_reply(reply, text, word_count, offset)
    elseif at == 1 and type(reply) == 'table' and reply.err then
      local denial = staged.denial_at(text, word_count, offset)
      if denial then
        redis.setresp(2)
        return denial
      end
    end
    replies[#replies + 1] = reply
  end
  if proto == '3' then redis.setresp(2) end
  return staged.keep_replies(key, closed, replies, kept_max)
end

-- Adds `replies` to the `closed` record if they fit. Returns the results of a `run` function.
function staged.keep_replies(key, closed, replies, kept_max)
  local packed = cmsgpack.pack(replies)
  if #packed <= kept_max then redis.call('MSET', key, closed .. packed) end
  return { 'committed', replies }, #packed
end

-- Runs a lone command, which needs only one write of the record. An integer and OK get the short answers that `commit.rs` describes.
function staged.run_one(key, text, batch_at, word_count, proto, kept_max)
  local offset = batch_at + staged.FIRST_WORDS_AT
  if proto == '3' then redis.setresp(3) end
  local reply = redis.pcall(select(2, cmsgpack.unpack_limit(text, word_count, offset))) or false
  if proto == '3' then redis.setresp(2) end
  local is_integer = type(reply) == 'number'
  if is_integer and (reply >= commands.INEXACT or reply <= -commands.INEXACT) then
    reply = staged.exact_reply(reply, text, word_count, offset)
    is_integer = false
  elseif not is_integer and type(reply) == 'table' and reply.err then
    local denial = staged.denial_at(text, word_count, offset)
    if denial then return denial end
  end

  local packed = cmsgpack.pack(reply)
  local time_and_about = string.sub(text, record.TIME_AT, batch_at)
  if #packed < kept_max then
    redis.call('MSET', key, record.COMMITTED .. time_and_about .. staged.LIST_OF_ONE .. packed)
  else
    redis.call('MSET', key, record.COMMITTED .. time_and_about)
  end

  if is_integer then return 'committed\r\n' .. packed, #packed end
  if packed == staged.PACKED_OK then return 'committed', #packed end
  return { 'committed', { reply } }, #packed
end

-- Runs a lone SET or MSET. Its reply is known, so one MSET writes both the client's keys and the record.
function staged.run_set(key, text, batch_at, word_count, proto, kept_max)
  local offset = batch_at + staged.FIRST_WORDS_AT
  local closed = record.COMMITTED .. string.sub(text, record.TIME_AT, batch_at) .. staged.LIST_OF_ONE .. staged.PACKED_OK
  -- This `select` also drops the command's name.
  local reply = redis.pcall('MSET', key, closed, select(3, cmsgpack.unpack_limit(text, word_count, offset)))
  if reply.err then
    return staged.run_one(key, text, batch_at, word_count, proto, kept_max)
  end
  return 'committed', #staged.PACKED_OK
end

-- `commands.exact` for the command whose words are at `offset`. Its kind comes right before them.
function staged.exact_reply(reply, text, word_count, offset)
  local _, kind, _, key, field = cmsgpack.unpack_limit(text, 1 + word_count, offset - staged.KIND_BYTES)
  return commands.exact(reply, kind, key, field)
end

return staged

-- weft commits 2
-- commit for many participants of one node. It answers the replies of each participant that it has committed. It changes nothing and
-- answers nil where the record is not prepared, where a command must run natively, and after 64 KiB of replies; commit itself then does
-- the rest. It declares no keys, because the participants are different slots.
-- ARGV: tid, the maximum size of the kept replies. Then for each participant: the prefix of weft's names, the number of keys, the number
-- of exclusive ones, and the keys, exclusive ones first.
local args, call, try, sub, unpack, type = ARGV, redis.call, redis.pcall, string.sub, unpack, type
local tid, kept_max, answers, at, last, bytes = args[1], tonumber(args[2]), {}, 5, #args, 0
local suffix, locks, ok = 't:' .. tid, {}, cmsgpack.pack({ { ok = 'OK' } })
if #ok > kept_max then ok = '' end
while at <= last do
  local prefix, count, exclusive, answer = args[at - 2], number[args[at - 1]], number[args[at]], false
  local record = prefix .. suffix
  local text = bytes < 65536 and try('GET', record)
  if type(text) == 'string' and sub(text, 1, 2) == '2p' then
    local behind = 32 + number[sub(text, 25, 32)]
    local commands, is_native = unpacked(text, behind)
    for i = 1, exclusive do locks[i] = prefix .. 'x:' .. args[at + i] end
    -- No key has the prefix as its name. While a slot moves key by key, its server refuses a command that names a missing key, and nothing
    -- is changed.
    if not is_native and type(try('DEL', prefix, unpack(locks, 1, exclusive))) == 'number' then
      for i = exclusive + 1, count do call('HDEL', prefix .. 's:' .. args[at + i], tid) end
      local only, about = #commands == 1 and commands[1], sub(text, 3, behind)
      local is_mset = only and (only[2] == 'SET' and #only == 4 or only[2] == 'MSET')
      -- Their reply is known before, so one command can write the keys and the record. The answer 1 stands for that OK.
      if is_mset and try('MSET', record, '2c' .. about .. ok, unpack(only, 3)).ok then
        answer = 1
        enter(tid, prefix .. 'g')
      else
        close(record, about)
        local finished, length = finish(record, about, carry_out(commands, sub(text, 16, 16)), kept_max, prefix .. 'g')
        answer, bytes = finished[2], bytes + length
      end
    end
  end
  answers[#answers + 1], at = answer, at + count + 3
end
return answers

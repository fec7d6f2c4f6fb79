-- weft commit 2
-- prepared -> committed. Sent again, it answers the replies of the one execution. If the batch must run natively, it answers the batch and
-- changes nothing, unless it is told to run everything here.
-- KEYS: the record, the locks that tid holds, x-locks first, the keys, the gate.
-- ARGV: tid, the number of x-locks, the maximum size of the kept replies; one more argument to run everything here.
local tid, exclusive = ARGV[1], tonumber(ARGV[2])
local text = redis.call('GET', KEYS[1]) or ''
local state = STATES[string.sub(text, 1, 2)] or 'gone'
if state == 'committed' then return committed(text) end
if state ~= 'prepared' then return { state } end
local count, at = tonumber(string.sub(text, 17, 24)), 32 + string.sub(text, 25, 32)
if #KEYS ~= 2 + 2 * count then return { err = 'ERR weft commit: these are not the keys of the record' } end
local commands, is_native = unpacked(text, at)
if is_native and not ARGV[4] then return { 'native', commands, string.sub(text, 16, at) } end
for i = 1, is_native and #commands or 0 do
  local refusal = stand_in_denial(commands[i], 2)
  if refusal then return refusal end
end
-- While a slot moves key by key, its server refuses a command whose key an earlier command has deleted. It also refuses this EXISTS.
local prefix = #commands > 1 and string.match(KEYS[1], '^__weft:{%w+}')
if prefix and type(redis.pcall('EXISTS', KEYS[1], prefix)) == 'table' then return { err = 'TRYAGAIN the slot moves' } end
local about = string.sub(text, 3, at)
close(KEYS[1], about)
local proto = string.sub(text, 16, 16)
local replies = carry_out(commands, proto)
release(tid, 1 + exclusive, 2 + exclusive, 1 + count)
-- A native commit keeps no replies either. These lack their RESP3 types, which a coordinator of the release would not restore.
return finish(KEYS[1], about, replies, is_native and proto == '3' and 0 or ARGV[3], KEYS[#KEYS])

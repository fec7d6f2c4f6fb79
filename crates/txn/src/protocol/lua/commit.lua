-- prepared -> committed. Sent again, it answers the replies of the one execution. If the batch must run natively, it answers the batch and
-- changes nothing, unless it `runs_all`.
-- KEYS: the record, the locks that tid has taken, x-locks first, the keys, the gate. ARGV: the packed fields below.
local steps = require('steps')
local tid, prefix, exclusive, kept_max, runs_all = cmsgpack.unpack(ARGV[1])

local replies, answer = steps.commit(KEYS, prefix, exclusive, tid, redis.call('GET', KEYS[1]) or '', kept_max, runs_all and 'all')
if not replies then return answer end
-- A server writes one string ten times as fast as two arrays. So the usual replies go as a line of RESP behind the word.
local lone = #replies == 1 and type(replies[1])
if lone == 'number' then return string.format('committed\r\n:%d', replies[1]) end
if lone == 'table' and replies[1].ok == 'OK' then return 'committed\r\n+OK' end
return { 'committed', replies }

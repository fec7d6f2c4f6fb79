-- commit for a bundle of slots. Answers the replies of each slot that it has committed, or 1 for a lone OK. It answers nil and changes
-- nothing where the record is not prepared, where a command must run natively, and after 64 KiB of replies. If all answers are 1, it
-- answers just their number.
-- ARGV: the packed fields below, then those of each slot.
local steps = require('steps')
local tid, kept_max = cmsgpack.unpack(ARGV[1])

-- A table grows at a cost, so this one begins with room for the usual bundle.
local answers, are_ok, bytes, slot, commit = { false, false, false, false }, true, 0, steps.slot, steps.commit
for at = 2, #ARGV do
  local prefix, exclusive, _, own = slot(cmsgpack.unpack(ARGV[at]))
  -- No key has the prefix as its name. So the server refuses this EXISTS if the slot moves key by key, as if it is elsewhere.
  local text = bytes < 65536 and redis.pcall('EXISTS', own[1], prefix) == 1 and redis.call('GET', own[1])
  local replies, length = commit(own, prefix, exclusive, tid, text or '', kept_max, 'bundle')
  answers[at - 1], are_ok = replies or false, are_ok and replies == 1
  if replies then bytes = bytes + length end
end
return are_ok and #ARGV - 1 or answers

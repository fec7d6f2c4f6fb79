-- A commit closes its record before it runs a command. If the server stopped the script behind the commands, at a write that it forbids,
-- each further commit would run them again. MSET, because a prepare without a script has not asked whether its staged MSET may run.
local function close(record, about)
  redis.call('MSET', record, '2c' .. about)
end

-- Writes the committed record: `about`, and the replies if they are no longer than kept_max. ARGV begins with the transaction. Returns the
-- answer, and the packed length of the replies.
local function finish(record, about, replies, kept_max, gate)
  local kept = cmsgpack.pack(replies)
  redis.call('SET', record, '2c' .. about .. (#kept <= tonumber(kept_max) and kept or ''))
  enter(ARGV[1], gate)
  return { 'committed', replies }, #kept
end

-- A server that evicts by frequency takes fresh keys first. For such a server, ARGV has the word 'frequent' after the transaction.
local is_frequent = ARGV[2] == 'frequent' and table.remove(ARGV, 2)

-- Gives `key` the highest frequency, which later writes keep. Other servers ignore FREQ.
local function make_frequent(key)
  local payload = redis.pcall('DUMP', key)
  if type(payload) == 'string' then redis.pcall('RESTORE', key, '0', payload, 'REPLACE', 'FREQ', '255') end
end

#!lua flags=allow-oom
-- Sets or clears the mark of a backup. It lies among the turns of the sweepers, which every version leaves out of DBSIZE
-- as long as the ledger names them.
local turns, ledger = KEYS[1], KEYS[2]
local verb, mark = ARGV[1], ARGV[2]
if verb == 'set' then
  redis.call('HSET', turns, 'backup', mark)
  redis.call('SADD', ledger, 'u')
elseif redis.call('HGET', turns, 'backup') == mark then
  redis.call('HDEL', turns, 'backup')
  if redis.call('EXISTS', turns) == 0 then redis.call('SREM', ledger, 'u') end
end

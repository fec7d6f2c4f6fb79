-- Runs one command in a slot that moves key by key, if the move is still the one that the mark names. Otherwise it answers the mark of the
-- present move: the node's run, and how often a slot's state was set there.
-- KEYS: the keys of the command. ARGV: the mark, two keys of the slot that never exist, the RESP version, the command's kind, its arguments.
local commands, rights = require('commands'), require('rights')

local info = type(redis.pcall('EXISTS', ARGV[2], ARGV[3])) == 'table' and redis.pcall('INFO', 'server', 'commandstats')
local node, changes = string.match(tostring(info), 'run_id:(%x+).*cmdstat_cluster|setslot:(calls=%d+,usec=%d+)')
if not node then return { err = 'TRYAGAIN the slot is not known to move' } end
if ARGV[1] ~= node .. changes then return { ok = node .. changes } end
local refusal = rights.denial(ARGV, 6, #ARGV) or ARGV[5] == 'n' and rights.stand_in_denial(ARGV, 6)
if refusal then return refusal end
if ARGV[4] == '3' then redis.setresp(3) end
local reply = commands.run(ARGV[5], ARGV, 6, #ARGV, ARGV[4])
redis.setresp(2)
return { reply }

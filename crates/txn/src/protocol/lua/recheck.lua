-- Goes right before the MULTI of a native commit that has clients' scripts. If the server forbids a command that they may call, this writes
-- the record again and answers the error. The connection watches the record, so that MULTI then runs nothing.
-- KEYS: the record. ARGV: the packed list for `rights.check_called`.
local rights = require('rights')

local denial = rights.check_called(cmsgpack.unpack(ARGV[1]))
local text = denial and redis.call('GETRANGE', KEYS[1], '0', '-1') or ''
if text ~= '' then redis.call('MSET', KEYS[1], text) end
return denial

-- weft fence 2
-- absent -> aborted, so that no prepare still under way can enter. Leaves every other state as it is, and answers the record.
-- KEYS: the record.
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('SET', KEYS[1], '2a' .. string.format('%d', clock()))
  make_frequent(KEYS[1])
  -- The ledger names this record, too, unless it may be at another node; see `ledger.lua`. The server refuses EXISTS of both then.
  local prefix, tid = string.match(KEYS[1], '^(__weft:{?%w*}?)t:(.*)$')
  if type(redis.pcall('EXISTS', KEYS[1], prefix .. 'r')) == 'number' then redis.pcall('SADD', prefix .. 'r', tid) end
end
return describe(KEYS[1])

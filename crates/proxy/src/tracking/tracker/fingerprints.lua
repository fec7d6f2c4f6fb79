-- Answers a fingerprint of the value and the expiry of each of KEYS. A large value gets 0: it would cost more than an invalidation.
-- MONITOR hides calls that are spelt like these.
local prints = {}
for index, key in ipairs(KEYS) do
  local is_small = (redis.call('mEMORY', 'USAGE', key) or 0) <= 16384
  prints[index] = is_small and redis.sha1hex(redis.call('dUMP', key) or '') .. string.format('%d', redis.call('pEXPIRETIME', key)) or 0
end
return prints

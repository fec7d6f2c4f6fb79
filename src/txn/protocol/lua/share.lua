-- Gives tid shared locks on the keys whose letter in `watched` is 'w'. Their x-locks stand in KEYS after position `at`. Returns `refusal`
-- with the owners of these x-locks.
local function share(refusal, tid, lease, watched, at)
  local prefix, deadline, taken = string.match(KEYS[1], '^__weft:{%w+}') or '__weft:', string.format('%d', clock() + lease), {}
  for i = 1, #watched do
    if string.sub(watched, i, i) == 'w' then
      local lock = KEYS[at + i]
      local owner = redis.call('TYPE', lock).ok == 'string' and string.match(redis.call('GET', lock), '^%S+')
      if owner then refusal.err = refusal.err .. ' ' .. owner end
      taken[#taken + 1] = prefix .. 's' .. string.sub(lock, #prefix + 2)
      -- While the slot moves key by key, the server may refuse. Then the client finds no lock, and its watch is lost.
      redis.pcall('HSET', taken[#taken], tid, deadline)
    end
  end
  redis.pcall('SADD', prefix .. 'g', tid)
  redis.pcall('HSET', prefix .. 'h', tid, cmsgpack.pack(taken))
  return refusal
end

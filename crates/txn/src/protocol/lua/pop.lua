-- Runs the pop of a blocked client, or the push that undoes it. It runs nothing if it arrives after its deadline, a lock blocks it, or a
-- condition is unmet. `pop.rs` builds the call.
-- KEYS: the lock set; up to number `last_lock`, the locks that must be free; then the client's keys.
-- ARGV: the packed fields below; then the number of the command's words, its kind, and its words.
-- Answers like `guarded.lua`, or with the pair of that answer and the key's expiry. After the deadline it answers the time, as a string.
-- With a `receipt`, it keeps the answer of a pop in a committed record, and gives it again to a call that comes after its deadline.
local clock, commands, conditions, locks = require('clock'), require('commands'), require('conditions'), require('locks')
local record, rights = require('record'), require('rights')
local last_lock, proto, due, first_key, last_key, former_expiry, receipt, checks = cmsgpack.unpack(ARGV[1])

local now = clock.now()
if now > due then
  local kept = receipt and record.kept_answer(receipt[1])
  return kept or string.format('%d', now)
end
if receipt then
  local denial = rights.check('MSET', receipt[1], '')
  if denial then return denial end
end
if last_lock > 1 and redis.call('EXISTS', KEYS[1]) == 1 then
  local conflict = locks.conflict(KEYS, 2, last_lock)
  if conflict then return conflict end
end
if checks then
  local unmet = conditions.first_unmet(checks)
  if unmet then return unmet end
end
-- The first key that exists serves the pop. It loses its expiry with its last element.
local expiry
for at = first_key, last_key do
  expiry = redis.pcall('PEXPIRETIME', ARGV[at])
  if expiry ~= -2 then break end
end
if proto == '3' then redis.setresp(3) end
local replies = {}
local _, denial = commands.run_all(ARGV, 2, 1, proto, replies)
-- Only in RESP2 does false become a null for a client of either version.
if proto == '3' then redis.setresp(2) end
if denial then return denial end
if former_expiry > 0 and expiry == -2 then
  redis.pcall('PEXPIREAT', ARGV[first_key], string.format('%d', former_expiry))
end
local answer = type(expiry) == 'number' and expiry > 0 and { replies, expiry } or replies
if receipt then
  record.keep_answer(receipt[1], now, receipt[2], answer)
end
return answer

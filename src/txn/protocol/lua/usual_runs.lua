-- The usual runs: lone SETs in slots without locks. All checks come first, which costs a server less than taking turns. If there are no
-- other runs, the answer is their number. It stands first, because Lua makes each function below anew at each call.
local args, call, next_run = ARGV, redis.pcall, 2
for at = 2, #args, 3 do
  -- A gate's name is longer than any of the numbers.
  if #args[at] < 11 or call('EXISTS', args[at]) ~= 0 then break end
  next_run = at + 3
end
for at = 2, next_run - 1, 3 do
  if call('SET', args[at + 1], args[at + 2]).err then
    next_run = at
    break
  end
end
local count = (next_run - 2) / 3
if next_run > #args then return count end

-- Siblings are the shared holds of one worker at a static shard. The worker knows their keys, so the shard need not look at their locks.
local siblings = {}

-- Whether each member of `lock_set` is a key of `tids`, which has fewer than ten.
function siblings.are_alone(lock_set, tids)
  local members = redis.pcall('SRANDMEMBER', lock_set, '10')
  for _, member in ipairs(members) do
    if not tids[member] then return false end
  end
  return not members.err
end

return siblings

-- The conditions of a transaction (`condition.rs`). Each is a table:
-- - `number`: its position among the client's conditions
-- - `key`
-- - `value`: the string to compare, for IFEQ and IFNE
-- - `needs_key`: true for XX and IFEQ, false for their opposites NX and IFNE
-- - `revival`: the limits for a copy of the key, if the commands rely on it (`expiry.lua`)
local expiry = require('expiry')
local conditions = {}

-- The answer for the first unmet condition in `list`, or nil. It is twice the condition's number, plus 1 if the key has the wrong type.
function conditions.first_unmet(list)
  for _, condition in ipairs(list) do
    local is_found
    if condition.value then
      local reply = redis.pcall('GET', condition.key)
      if type(reply) == 'table' then
        if string.find(reply.err, '^WRONGTYPE') then return 2 * condition.number + 1 end
        return reply
      end
      is_found = reply == condition.value
    else
      is_found = redis.call('EXISTS', condition.key) == 1
    end
    if is_found ~= condition.needs_key then return 2 * condition.number end
  end
end

-- Prepare's check of `list`. Returns the refusal, or nil and the `body` of the record, to which it may have added revivals.
function conditions.check(list, body, now, deadline)
  local unmet = conditions.first_unmet(list)
  if unmet then return unmet end
  if deadline then
    if not expiry.all_outlive(list, now + deadline.life) then return { 'late' } end
  end
  local new_body = expiry.with_revivals(body, list, now)
  -- The transaction starts again until the key has expired.
  if not new_body then return { 'gone' } end
  return nil, new_body
end

return conditions

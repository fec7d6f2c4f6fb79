-- The record as a resolver needs it: state, age, lease, run id, participants, modes, keys.
local function describe(record)
  local state, head = state_of(record)
  if not state then return { err = 'WEFTFORMAT ?' } end
  if state == 'gone' then return { state } end
  local answer = { state, string.format('%d', clock() - string.sub(head, 3)) }
  local len = redis.call('GETRANGE', record, 24, 31)
  if len == '' then return answer end
  for i, item in ipairs(cmsgpack.unpack(redis.call('GETRANGE', record, 32, 31 + len))) do answer[2 + i] = item end
  return answer
end

-- The state of a record and the beginning of its head. 'gone' if there is no record, and nil if it has another version.
local function state_of(record)
  -- A server would turn numbers into texts by printf.
  local head = redis.pcall('GETRANGE', record, '0', '14')
  if head == '' then return 'gone' end
  if type(head) == 'string' then return STATES[string.sub(head, 1, 2)], head end
end

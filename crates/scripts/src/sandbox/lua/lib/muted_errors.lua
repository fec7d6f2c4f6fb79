-- Keeps the server from counting the errors in a reply, and notes them instead (`scripts/muted_errors.rs`). A server does not count an
-- error that has the field `ignore_error_stats_update`. It sets that itself for the error of a command, which it has counted already.
local notes = require('notes')
local muted_errors = {}

-- Whether the server sends the table `value` as a single value, and so ignores its other entries.
function muted_errors.is_scalar(value)
  if type(rawget(value, 'ok')) == 'string' or type(rawget(value, 'big_number')) == 'string' then return true end
  if type(rawget(value, 'double')) == 'number' then return true end
  local verbatim = rawget(value, 'verbatim_string')
  return type(verbatim) == 'table' and type(rawget(verbatim, 'format')) == 'string' and type(rawget(verbatim, 'string')) == 'string'
end

-- Returns the errors that the server will find in `reply`, or nothing if that is nested too deeply. A table may contain itself.
function muted_errors.collect(reply)
  local DEPTH_MAX = 100
  local found, is_too_deep = {}, false
  local function visit(value, depth)
    is_too_deep = is_too_deep or depth > DEPTH_MAX
    if type(value) ~= 'table' or is_too_deep then return end
    if type(rawget(value, 'err')) == 'string' then return table.insert(found, value) end
    if muted_errors.is_scalar(value) then return end
    local map, set = rawget(value, 'map'), rawget(value, 'set')
    if type(map) == 'table' then
      for key, item in pairs(map) do
        visit(key, depth + 1)
        visit(item, depth + 1)
      end
    elseif type(set) == 'table' then
      for member in pairs(set) do visit(member, depth + 1) end
    else
      for _, item in ipairs(value) do visit(item, depth + 1) end
    end
  end
  visit(reply, 1)
  return not is_too_deep and found
end

-- Mutes the errors in the `reply` of a script. If that is not possible for all of them, it mutes none and returns false.
function muted_errors.mute(run, reply)
  local CODE_BYTES = 32
  local found, counted = muted_errors.collect(reply), {}
  if not found then return false end
  for _, problem in ipairs(found) do
    local flag = rawget(problem, 'ignore_error_stats_update')
    -- weft counts the code ERR itself.
    if flag ~= true and string.sub(problem.err, 1, 4) ~= 'ERR ' then
      if flag ~= nil or getmetatable(problem) ~= nil then return false end
      table.insert(counted, problem)
    end
  end
  -- The reply may also list the fields of an error, so the flag is inherited.
  local muted = { __index = { ignore_error_stats_update = true } }
  for _, problem in ipairs(counted) do
    notes.add(run, 'muted', string.sub(problem.err, 1, CODE_BYTES), '')
    setmetatable(problem, muted)
  end
  return true
end

return muted_errors

-- For a script on the only server of a deployment. It may do whatever a server allows, but it neither sees nor uses weft's internal keys.
-- ARGV holds weft's argument, then the client's.
local argument, constant, general = require('argument'), require('constant'), require('general')
local scans, shard = require('scans'), require('shard')
local scope = {}

-- The policy for `general.lua`. It sets `run.selected` if the script selects a database.
function scope.policy(run)
  local sub, format = string.sub, string.format
  local policy, is_internal = {}, argument.is_internal
  if constant.is_shared then
    local about_all_keys = constant.about_all_keys
    function policy.admit(args)
      local name = string.lower(args[1])
      if about_all_keys[name] then return { err = format(constant.shared_server, name) } end
    end
  end
  function policy.known_as(name) return not is_internal(name) and name end
  function policy.may_look_by(args, index)
    local before, after = string.match(args[index], '^(.-)%*(.*)$')
    if before ~= sub(constant.internal, 1, #before) then return not is_internal(before) end
    -- With an element filled in, the pattern might name an internal key.
    for _, element in ipairs(shard.sortable(args[2])) do
      if is_internal(before .. element .. after) then return end
    end
    return true
  end
  function policy.survey(command, args, n)
    local reply = command == 'scan' and scans.page(args, n, {}) or redis.pcall(unpack(args, 1, n))
    if type(reply) == 'table' and reply.err then return reply end
    if command == 'dbsize' then return reply - #redis.call('KEYS', constant.internal .. '*') end
    if command == 'randomkey' then
      for _ = 1, 100 do
        if not reply or not is_internal(reply) then return reply or false end
        reply = redis.call('RANDOMKEY')
      end
      return false
    end
    local names, own = command == 'keys' and reply or reply[2], {}
    for index = 1, #names do
      if not is_internal(names[index]) then own[#own + 1] = names[index] end
    end
    return command == 'keys' and own or { reply[1], own }
  end
  function policy.refusal(name) return format(constant.own_key, name) end
  function policy.note(_, _, n) return n end
  function policy.take_back() end
  function policy.perform(command, args, n)
    local reply = (run.send or redis.pcall)(unpack(args, 1, n))
    if command == 'select' and reply.ok then run.selected = args[2] end
    return reply
  end
  return policy
end

function scope.open(run)
  local checks = general.open(run, scope.policy(run))
  local function checker() return checks end
  local function attempt(_, ...) return checks.attempt(...) end
  return 1, checker, attempt
end

return scope

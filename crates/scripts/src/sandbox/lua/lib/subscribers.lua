-- PUBSUB and the reply to PUBLISH in a run on copies. No server knows the subscribers of all wefts, so weft supplies a view of them
-- (`proxy/execute/script/views.rs`). Without it, the run guesses that there are as many as at the last
-- channel that weft has counted, or none. `state` is that of `scope/copies.lua`.
local argument, notes = require('argument'), require('notes')
local subscribers = {}

-- Returns a function that answers the command `name` with the `n` words of `args`. It calls `doubt` if it lacks a view.
function subscribers.open(run, state, doubt)
  local asked = {}
  local function view(command, word)
    local name = 'pubsub ' .. command .. ' ' .. word
    if not state.lists[name] and not asked[name] then
      asked[name] = true
      doubt()
      notes.add(run, 'view', name, '')
    end
    return state.lists[name] or state.lists['pubsub ' .. command] or {}
  end

  return function(name, args, n)
    local command, answer = string.match(name, '%l+$'), {}
    if command == name then return tonumber(view(name, argument.word(args, 2))[1]) or 0 end
    -- The server reports what is wrong with the command.
    local reply = redis.pcall(unpack(args, 1, n))
    if type(reply) == 'table' and reply.err then return reply end
    if command == 'numpat' then return tonumber(view(command, '')[1]) or 0 end
    if string.find(command, 'channels', 1, true) then
      for at, channel in ipairs(view(command, n > 2 and argument.word(args, 3) or '*')) do answer[at] = channel end
      return answer
    end
    for at = 3, n do
      local channel = argument.word(args, at)
      answer[#answer + 1] = channel
      answer[#answer + 1] = tonumber(view(command, channel)[2]) or 0
    end
    return answer
  end
end

return subscribers

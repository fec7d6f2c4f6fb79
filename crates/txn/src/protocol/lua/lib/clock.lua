-- The server's clock.
local clock = {}

-- The time in milliseconds, and whether it is within five minutes of a transaction's `start`.
function clock.now(start)
  local time = redis.call('TIME')
  local millis = time[1] * 1000 + time[2] / 1000
  return millis - millis % 1, start and millis - start <= 300000 and start - millis <= 300000
end

return clock

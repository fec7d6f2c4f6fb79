-- The server's clock.
local clock = {}

-- The time in milliseconds.
function clock.now()
  local time = redis.call('TIME')
  local millis = time[1] * 1000 + time[2] / 1000
  return millis - millis % 1
end

-- The same, and also as a text unless a transaction's `start` is more than five minutes off. That text costs less than string.format.
-- Returns nothing if the server refuses TIME.
function clock.stamped(start)
  local time = redis.pcall('TIME')
  local seconds, micros = time[1], time[2]
  if not seconds then return end
  local stamp = seconds .. string.sub(#micros < 6 and '00000' .. micros or micros, -6, -4)
  local now = stamp + 0
  return now, now - start <= 300000 and start - now <= 300000 and stamp
end

return clock

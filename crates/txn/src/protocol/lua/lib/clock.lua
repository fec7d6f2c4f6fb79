-- The server's clock. Times are in milliseconds.
local clock = {}

-- Five minutes.
clock.SKEW_MAX = 300000

-- The time.
function clock.now()
  local time = redis.call('TIME')
  local millis = time[1] * 1000 + time[2] / 1000
  return millis - millis % 1
end

-- The time as a number and as a text, or nil if the server refuses TIME. The third result is the refusal for a transaction whose `start` is
-- too far from that time.
function clock.read(start)
  local time = redis.pcall('TIME')
  local seconds, micros = time[1], time[2]
  if not seconds then return end
  -- Joining the digits costs less than string.format.
  if #micros < 6 then micros = '00000' .. micros end
  local text = seconds .. string.sub(micros, -6, -4)
  local now = text + 0
  local are_apart = now - start > clock.SKEW_MAX or start - now > clock.SKEW_MAX
  return now, text, are_apart and { 'clock' }
end

return clock

-- The server's clock.
local clock = {}

-- The time in milliseconds.
function clock.now()
  local time = redis.call('TIME')
  local millis = time[1] * 1000 + time[2] / 1000
  return millis - millis % 1
end

-- The time and the end of a lease that begins now, as texts. Returns nothing if the transaction's start is more than five minutes off.
function clock.lease(start, lease)
  local now, format = clock.now(), string.format
  if now - start <= 300000 and start - now <= 300000 then return format('%d', now), format('%d', now + lease) end
end

return clock

#!lua flags=no-writes,allow-cross-slot-keys
-- Answers how many clients of all wefts subscribe to each channel, and then 1 if this server serves the slots of all shard channels.
-- ARGV: NUMSUB or SHARDNUMSUB; then for each channel its name and the stem of its markers.
local counts, served = {}, 1
for at = 2, #ARGV, 2 do
  local stem = ARGV[at + 1]
  -- How many connections have at least `number` clients. It never rises with the number.
  local function having(number)
    return redis.call('PUBSUB', ARGV[1], number == 1 and ARGV[at] or stem .. number)[2]
  end
  -- The sum of `having` from `low` up to, but without, `high`. Where both ends agree, so does everything between them.
  local function sum(low, at_low, high, at_high)
    if at_low == at_high or high == low + 1 then return at_low * (high - low) end
    local middle = math.floor((low + high) / 2)
    local at_middle = having(middle)
    return sum(low, at_low, middle, at_middle) + sum(middle, at_middle, high, at_high)
  end
  local count, low, at_low = 0, 1, having(1)
  while at_low > 0 and low < 2 ^ 32 do
    local at_high = having(2 * low)
    count, low, at_low = count + sum(low, at_low, 2 * low, at_high), 2 * low, at_high
  end
  -- A server ends the subscriptions of a slot that it gives away. The stem has that slot.
  if count == 0 and ARGV[1] == 'SHARDNUMSUB' and type(redis.pcall('EXISTS', stem)) == 'table' then served = 0 end
  counts[#counts + 1] = count
end
counts[#counts + 1] = served
return counts

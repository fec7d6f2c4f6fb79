#!lua flags=no-writes
-- Reads the elements for a group of moves, in the order in which they leave the list KEYS[1]. Each is the reply to a LINDEX.
-- A large element shares no group: the answer ends before it, or with it if it is the first.
-- ARGV: the number of moves; LPOP or RPOP; the most bytes of a small element; weft's prefix, by which MONITOR knows the call as weft's.
local elements = {}
for number = 1, tonumber(ARGV[1]) do
  local element = redis.pcall('LINDEX', KEYS[1], ARGV[2] == 'LPOP' and number - 1 or -number)
  local is_large = type(element) == 'string' and #element > tonumber(ARGV[3])
  if number == 1 or not is_large then elements[number] = element end
  if is_large then break end
end
return elements

-- The patterns of KEYS and SCAN, as `crates/redis/src/glob.rs` matches them. Lua's own patterns can take exponential time.
local glob = {}

-- Reads the class whose content begins at `at`. Returns a test for a byte, and the position behind the class.
function glob.class(pattern, at)
  local sub, byte = string.sub, string.byte
  local is_negated, members = sub(pattern, at, at) == '^', {}
  if is_negated then at = at + 1 end
  while at <= #pattern and sub(pattern, at, at) ~= ']' do
    local first, last = at, at
    if sub(pattern, at, at) == '\\' and at < #pattern then
      first, last = at + 1, at + 1
    elseif sub(pattern, at + 1, at + 1) == '-' and at + 2 <= #pattern then
      last = at + 2
    end
    local one, other = byte(pattern, first), byte(pattern, last)
    for member = math.min(one, other), math.max(one, other) do members[member] = true end
    at = last + 1
  end
  return function(code) return (members[code] or false) ~= is_negated end, at + 1
end

-- The elements of `pattern`: '*', '?', a byte that means itself, or the test of a class.
function glob.elements(pattern)
  local elements, at = {}, 1
  while at <= #pattern do
    local letter = string.sub(pattern, at, at)
    local element
    if letter == '[' then
      element, at = glob.class(pattern, at + 1)
    elseif letter == '*' or letter == '?' then
      element, at = letter, at + 1
    else
      if letter == '\\' and at < #pattern then at = at + 1 end
      element, at = string.byte(pattern, at), at + 1
    end
    elements[#elements + 1] = element
  end
  return elements
end

-- The longest text among `elements` that means itself.
function glob.longest_text(elements)
  local longest, bytes = {}, {}
  for _, element in ipairs(elements) do
    if type(element) == 'number' then bytes[#bytes + 1] = string.char(element) else bytes = {} end
    if #bytes > #longest then longest = bytes end
  end
  return table.concat(longest)
end

-- Returns a function that tells whether a name matches `pattern`.
function glob.matcher(pattern)
  local elements = glob.elements(pattern)
  local text, find = glob.longest_text(elements), string.find
  return function(name)
    -- This rules most names out, at a small part of the cost of the loop.
    if not find(name, text, 1, true) then return false end
    -- After a mismatch, the latest star takes one more byte.
    local at, from, after_star, tried = 1, 1, nil, nil
    while true do
      local element, code = elements[at], string.byte(name, from)
      if element == '*' then
        at = at + 1
        if not elements[at] then return true end
        after_star, tried = at, from
      elseif not code then
        return not element
      elseif element == code or element == '?' or type(element) == 'function' and element(code) then
        at, from = at + 1, from + 1
      elseif after_star then
        tried = tried + 1
        at, from = after_star, tried
      else
        return false
      end
    end
  end
end

return glob

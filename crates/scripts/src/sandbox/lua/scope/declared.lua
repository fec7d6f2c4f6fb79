-- For a script that runs where its keys are, on the keys themselves. It may use the keys that it declares, and those of their groups, which
-- are at the same place. ARGV holds weft's argument, then the client's. `affinity` defines the groups.
local shift = 1
-- The script may change KEYS. `unpack` is faster than a loop, but gives only some 8,000 values.
local keys = { unpack(KEYS, 1, count < 1000 and count or 1000) }
for index = 1001, count do keys[index] = KEYS[index] end
-- Each name that begins with the first `limit` bytes of the first key is of its group. Most scripts use no other names.
local stem = limit > 0 and sub(keys[1], 1, limit)
local declared = {}
for index = 1, stem and 0 or count do declared[keys[index]] = true end
local is_proven = find(rights, 'k', 1, true)
local note_write, with_undo_ways, undo_ways, handler
local function open_undo_log()
  note_write, with_undo_ways = (function()
    @undo@
  end)()
  return note_write
end
-- The undo log must learn of the script's end, also of one by an error. The server's own handler gives that error its line. It sees the
-- error once more when it is raised again here, and must not change it then.
function finish(script)
  handler = rawget(globals, '__redis__err__handler')
  if not handler then return script() end
  local has_returned, result = xpcall(script, handler)
  if undo_ways then undo_ways.drop() end
  if has_returned then return result end
  -- SCRIPT KILL strikes again in the next function, which must not be the handler.
  is_internal('')
  error(type(result) == 'table' and setmetatable({}, { __index = result, __newindex = {} }) or result, 0)
end

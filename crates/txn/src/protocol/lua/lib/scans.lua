-- The cursors of SSCAN, HSCAN and ZSCAN, with the tag of their server (`proxy/execute/cursors.rs`). So are those of SCAN on a single server.
-- The sandbox uses this library too, so its command has the capitals that MONITOR hides.
local scans = {}

-- The tag of this server.
function scans.tag()
  local info = redis.pcall('iNFO', 'server')
  if type(info) == 'table' then info = info.verbatim_string and info.verbatim_string.string or '' end
  return tonumber(string.match(info, 'run_id:(%x%x%x%x)') or '0', 16) % 65535 + 1
end

-- The reply to the scan in the `n` words of `args`. The cursor of another server begins the scan again. `server` keeps this one's tag.
function scans.page(args, n, server)
  local TAG, REST = 2 ^ 30, 2 ^ 46
  local at = string.lower(args[1]) == 'scan' and 2 or 3
  local given = type(args[at]) == 'number' and string.format('%.17g', args[at]) or args[at]
  given = type(given) == 'string' and #given <= 16 and tonumber(string.match(given, '^%d+$') or '')
  if given and given >= TAG then
    server.tag = server.tag or scans.tag()
    -- Of a client's long tag, only the short one counts.
    if given >= 2 ^ 52 then given = given % REST end
    local tag = math.floor(given % REST / TAG)
    args[at] = string.format('%.0f', (tag == 0 or tag == server.tag) and math.floor(given / REST) * TAG + given % TAG or 0)
  end
  local page = redis.pcall(unpack(args, 1, n))
  if page.err or page[1] == '0' then return page end
  server.tag = server.tag or scans.tag()
  local position = tonumber(page[1])
  page[1] = string.format('%.0f', math.floor(position / TAG) * REST + server.tag * TAG + position % TAG)
  return page
end

return scans

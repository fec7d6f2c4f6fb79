-- Answers a script's SSCAN, HSCAN or ZSCAN of a large value. After any error, the script gets the whole value instead.
-- KEYS: the key. ARGV: a word that hides the script from clients' MONITOR, and the words of the scan.
local scans = require('scans')

local page = scans.page({ unpack(ARGV, 2) }, #ARGV - 1, {})
return page.err and { err = 'NOPERM the scan has failed' } or page

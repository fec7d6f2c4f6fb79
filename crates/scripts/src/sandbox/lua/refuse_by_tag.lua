-- Suggest the hash tag of the first of KEYS, or else one made of the beginning that both names share.
local common = beginning(name)
local tag = group_of(KEYS[1] or '') or common and '{' .. match(common, '^(.-)[^%w]*$') .. '}'
if tag then return format([[@key_hash_tag@]], name, tag) end
return format([[@key_no_tag@]], name)

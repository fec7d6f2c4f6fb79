-- Suggest a rule for the beginning that both names share: it would place them together.
local common = beginning(name)
if common then return format([[@key_rule@]], name, common) end
return format([[@key_tag@]], name)

-- Stands in for `checked.lua` if the caller may do everything.
local acl = {}

function acl.take()
end

function acl.open()
end

function acl.check_cmd()
end

return acl

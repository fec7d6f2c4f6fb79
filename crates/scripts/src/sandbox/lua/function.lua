-- Goes before the text of a library, behind the sandbox. It turns the library into a script that calls one of its functions. Everything ends
-- up on the first line of the library's text, so that its lines keep their numbers. A function does not have KEYS and ARGV as globals. As
-- at a server, a library sees another table as `redis` and `server` while it loads than its functions see later. So a library that keeps
-- the first table cannot register functions later.
local registered, functions = {}, redis
local redis = setmetatable({}, { __index = functions, __newindex = functions, __metatable = false })
local server = server and redis
rawset(redis, 'register_function', function(name, callback)
  if type(name) == 'table' then name, callback = name.function_name, name.callback end
  registered[name] = callback
end)
local function loaded()
  -- An error that leaves a coroutine carries the line of the caller.
  local late = 'ERR ' .. (server and 'server' or 'redis') .. '@late@'
  rawset(redis, 'register_function', coroutine.wrap(function() error({ err = late }) end))
  redis, server = functions, server and functions
end
-- A server does not let a function assign to `redis` or `_G`. Here these are locals, so the function gets that error when it ends.
local globals = _G
local function answer(...)
  if redis ~= functions or _G ~= globals then replaced = true end
  return ...
end
local function library(KEYS, ARGV)

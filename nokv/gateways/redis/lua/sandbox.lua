-- Builds the globals that a script sees. It has no files and no loader, and it cannot change a global.
-- `functions` has the C functions of nokv/_ext/redis/lua_library.h by their full names.
local functions = ...
local protected = setmetatable({}, {__mode = "k"})

local function read_only(values)
  local proxy = setmetatable({}, {
    __index = values,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
  })
  protected[proxy] = true
  return proxy
end

local world = {redis = {}, cjson = {}, cmsgpack = {}, struct = {}, bit = {}, string = string, table = table, math = math}
for name, value in pairs(functions) do
  local library, member = name:match("(%w+)%.([%w_]+)")
  world[library][member] = value
end

local redis = world.redis
function redis.error_reply(text)
  text = text:gsub("^-", "")
  return {err = text:find(" ") and text or "ERR " .. text}
end
function redis.status_reply(text) return {ok = text} end
function redis.replicate_commands() return true end
function redis.set_repl() end  -- there are no replicas to leave out
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.0.15", 0x07000f

local insert, sort, type, pcall, rawget, rawset, unpack = table.insert, table.sort, type, pcall, rawget, rawset, unpack
function table.insert(target, first, ...)
  if protected[target] then error("Attempt to modify a readonly table", 2) end
  -- Lua would move every element from this position on, in one call that cannot be stopped.
  if select("#", ...) > 0 and not (math.abs(first) < 2^29 and first + 0 > -2^16) then error("position out of bounds", 2) end
  return insert(target, first, ...)
end

-- Comparing long strings can be slow, and only a comparison in Lua can be stopped.
local function less(left, right) return left < right end
function table.sort(list, order)
  return sort(list, order or type(list) == "table" and type(rawget(list, 1)) == "string" and less or nil)
end

string.dump = nil
getmetatable("").__metatable = false
for name, library in pairs(world) do world[name] = read_only(library) end
for name in ([[assert error getmetatable ipairs next pairs rawequal rawget select setmetatable tonumber tostring type
  _VERSION]]):gmatch("%S+") do
  world[name] = _G[name]
end
function world.rawset(target, ...)
  if protected[target] then error("Attempt to modify a readonly table", 2) end
  return rawset(target, ...)
end

-- The unpack of Lua 5.1 does not check its indexes for an overflow.
function world.unpack(list, first, last)
  first, last = tonumber(first or 1), tonumber(last or #list)
  if not (math.abs(first) < 2^29 and math.abs(last) < 2^29) then error("too many results to unpack", 2) end
  return unpack(list, first, last)
end

local function with_plain_error(ok, ...)
  if not ok and type((...)) == "table" and type((...).err) == "string" then return false, (...).err end
  return ok, ...
end
function world.pcall(...) return with_plain_error(pcall(...)) end

-- The handler runs after the error, because inside the hook that stops a script nothing could stop the handler.
local function handled(handler, ok, ...)
  if ok then return true, ... end
  return false, (handler((...)))
end
function world.xpcall(body, handler) return handled(handler, pcall(body)) end

world._G = read_only(world)
setmetatable(world, {__index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end})

return world, world._G

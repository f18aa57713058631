-- Builds the globals of scripts: those of Lua 5.1 in Redis 7.0. A script reaches only what is listed here.
-- An error raised in this file gets the script's line from `normalize` (failure.rs).

local native = ...
local normalize, number_text, OUT_OF_MEMORY = native.normalize, native.number_text, native.OUT_OF_MEMORY
local find, format, gmatch, gsub = string.find, string.format, string.gmatch, string.gsub
local NULL = cjson.null

-- Lua 5.1's stack for a C function: the arguments and results of `unpack` together.
local UNPACK_MAX = 8000
-- Luau compares this many bytes, at most, for each byte of a text between two interrupts.
local SHORT_PATTERN = 32
-- Most comparisons for one repetition of a longer set.
local SET_WORK_MAX = 2 ^ 26

local function pick(library, names)
  local picked = {}
  for name in gmatch(names, "%S+") do
    picked[name] = assert(library[name], name)
  end
  return picked
end

local env = pick(_G, [[assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select
  setmetatable tonumber type bit cjson cmsgpack struct]])
env._G, env._VERSION = env, "Lua 5.1"
env.string = pick(string, "char")
env.os = pick(os, "clock")
env.table = pick(table, "getn insert maxn remove")
env.math = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log10
  max min modf pi pow rad sin sinh sqrt tan tanh]])

local function bad_argument(position, name, reason)
  error(format("bad argument #%d to '%s' (%s)", position, name, reason))
end

local function expect(value, kind, position, name)
  if type(value) ~= kind then
    bad_argument(position, name, kind .. " expected, got " .. type(value))
  end
end

local function integer(value, position, name)
  local number = tonumber(value)
  if not number then
    expect(value, "number", position, name)
  end
  return (math.modf(number))
end

-- Protected calls. A script must not catch a failed allocation.

local function caught(raised)
  if raised == OUT_OF_MEMORY then
    native.out_of_memory()
  end
  return raised
end

local function after_pcall(ok, ...)
  if ok then
    return true, ...
  end
  local raised = caught(...)
  local text = type(raised) == "table" and rawget(raised, "err")
  return false, if type(text) == "string" then text else raised
end

function env.pcall(body, ...)
  return after_pcall(xpcall(body, normalize, ...))
end

-- The handler runs after the stack has unwound. Without `debug`, a script cannot tell.
local function after_xpcall(handler, ok, ...)
  if ok then
    return true, ...
  end
  local handled, result = xpcall(handler, normalize, caught(...))
  return false, if handled then result else caught(result)
end

function env.xpcall(body, handler)
  expect(handler, "function", 2, "xpcall")
  return after_xpcall(handler, xpcall(body, normalize))
end

-- Coroutines. `resume` is a protected call too.

env.coroutine = pick(coroutine, "running status yield")

local function after_body(ok, ...)
  if not ok then
    error(caught(...), 0)
  end
  return ...
end

local function create(body, name)
  if type(body) ~= "function" or debug.info(body, "s") == "[C]" then
    bad_argument(1, name, "Lua function expected")
  end
  return coroutine.create(function(...)
    return after_body(xpcall(body, normalize, ...))
  end)
end

-- Below Luau's 200 native calls, where `normalize` can no longer run.
-- A stopped run leaves the count behind, so each run resets it.
local RESUME_DEPTH_MAX = 180
local resume_depth = 0

local function after_resume(ok, ...)
  resume_depth -= 1
  if ok then
    return true, ...
  end
  return false, caught(...)
end

local function resume(thread, ...)
  if type(thread) ~= "thread" then
    bad_argument(1, "resume", "coroutine expected")
  elseif resume_depth >= RESUME_DEPTH_MAX then
    return false, "C stack overflow"
  end
  resume_depth += 1
  return after_resume(coroutine.resume(thread, ...))
end

-- A text gets the position of the call, in front of its own.
local function after_wrapped(ok, ...)
  if not ok then
    error(caught(...))
  end
  return ...
end

function env.coroutine.create(body)
  return create(body, "create")
end

env.coroutine.resume = resume

function env.coroutine.wrap(body)
  local thread = create(body, "wrap")
  return function(...)
    return after_wrapped(resume(thread, ...))
  end
end

-- Numbers as text. Lua 5.1 writes 14 digits, Luau as many as the number needs.

local function prints_differently(value)
  return type(value) == "number" and not (value % 1 == 0 and value < 1e14 and value > -1e14)
end

-- The argument of a builtin that takes a string.
local function as_text(value)
  return if type(value) == "number" and prints_differently(value) then number_text(value) else value
end

for _, name in { "len", "lower", "rep", "reverse", "upper" } do
  local builtin = string[name]
  env.string[name] = function(text, count)
    return builtin(as_text(text), count)
  end
end

-- Luau wraps a position that does not fit in 32 bits, Lua 5.1 one that does not fit in 64.
local function as_position(value)
  return if type(value) == "number" and value > 2 ^ 30 and value < 2 ^ 63 then 2 ^ 30 else value
end

for _, name in { "byte", "sub" } do
  local builtin = string[name]
  env.string[name] = function(text, first, last)
    -- Loops over the bytes of a text take this path, without further calls.
    if type(text) == "string" and type(first) == "number" and first < 2 ^ 30 and (last == nil or last == first) then
      return builtin(text, first, last)
    end
    return builtin(as_text(text), as_position(first), as_position(last))
  end
end

function env.tostring(...)
  local value = ...
  if value == NULL then
    return "userdata: (nil)"
  end
  return if type(value) == "number" and prints_differently(value) then number_text(value) else tostring(...)
end

local function format_numbers(template, ...)
  local values, index = table.pack(...), 0
  for conversion in gmatch(template, "%%[-+ #%d.]*(.?)") do
    if conversion ~= "%" then
      index += 1
      if (conversion == "s" or conversion == "q") and prints_differently(values[index]) then
        values[index] = number_text(values[index])
      end
    end
  end
  return format(template, unpack(values, 1, values.n))
end

function env.string.format(template, ...)
  if type(template) == "string" then
    for index = 1, select("#", ...) do
      if prints_differently((select(index, ...))) then
        return format_numbers(template, ...)
      end
    end
  end
  return format(template, ...)
end

function env.table.concat(list, separator, first, last)
  expect(list, "table", 1, "concat")
  first = if first == nil then 1 else integer(first, 3, "concat")
  last = if last == nil then rawlen(list) else integer(last, 4, "concat")
  local texts = list
  for index = first, last do
    local value = rawget(list, index)
    if value == nil then
      break
    elseif type(value) == "number" and prints_differently(value) then
      if rawequal(texts, list) then
        texts = {}
        for key, item in next, list do
          texts[key] = item
        end
      end
      texts[index] = number_text(value)
    end
  end
  return table.concat(texts, as_text(separator), first, last)
end

-- Builtins that could work for long without an interrupt.

local function check_pattern(text, pattern)
  if type(pattern) == "string" and #pattern > SHORT_PATTERN and type(text) == "string" then
    local set = native.longest_repeated_set(pattern)
    if set > SHORT_PATTERN and set * #text > SET_WORK_MAX then
      error("pattern too complex")
    end
  end
end

-- Lua 5.1 moves a start behind the text back to its end.
local function search_arguments(text, pattern, start)
  if type(text) ~= "string" or type(pattern) ~= "string" then
    text, pattern = as_text(text), as_text(pattern)
  end
  if type(start) == "number" and type(text) == "string" and start > #text + 1 then
    start = #text + 1
  end
  return text, pattern, start
end

for _, name in { "gmatch", "match" } do
  local builtin = string[name]
  env.string[name] = function(text, pattern, start)
    check_pattern(text, pattern)
    return builtin(search_arguments(text, pattern, start))
  end
end
env.string.gfind = env.string.gmatch

-- In a replacement of Lua 5.1, `%` may stand before any character. At the end it gives the string's terminator.
local function unescape(character)
  return if character == "" then "\0" elseif find(character, "[%d%%]") then nil else character
end

local function as_replacement(with)
  if type(with) == "string" then
    return if find(with, "%", 1, true) then gsub(with, "%%(.?)", unescape) else with
  elseif type(with) == "function" then
    return function(...)
      return as_text((with(...)))
    end
  elseif type(with) == "table" then
    return function(capture)
      return as_text(with[capture])
    end
  end
  return as_text(with)
end

function env.string.gsub(text, pattern, with, count)
  check_pattern(text, pattern)
  text, pattern = search_arguments(text, pattern)
  return gsub(text, pattern, as_replacement(with), count)
end

function env.string.find(text, pattern, start, plain)
  text, pattern, start = search_arguments(text, pattern, start)
  if type(pattern) ~= "string" or #pattern <= SHORT_PATTERN or type(text) ~= "string" then
    return find(text, pattern, start, plain)
  elseif not plain and find(pattern, "[$*+?.([%%^-]") then
    check_pattern(text, pattern)
    return find(text, pattern, start)
  end
  -- Luau's plain search takes quadratic time. An empty needle makes it resolve the start.
  local from = find(text, "", start, true)
  local found = from and native.search(text, pattern, from - 1)
  if found then
    return found, found + #pattern - 1
  end
  return nil
end

local function less(left, right)
  return left < right
end

function env.table.sort(list, before)
  -- Only a comparison that is written in Lua meets the interrupt.
  if type(before) == "function" and debug.info(before, "s") == "[C]" then
    table.sort(list, function(left, right)
      return before(left, right)
    end)
  else
    table.sort(list, if before == nil then less else before)
  end
end

function env.table.foreach(map, visit)
  expect(map, "table", 1, "foreach")
  expect(visit, "function", 2, "foreach")
  for key, value in next, map do
    local result = visit(key, value)
    if result ~= nil then
      return result
    end
  end
end

function env.table.foreachi(list, visit)
  expect(list, "table", 1, "foreachi")
  expect(visit, "function", 2, "foreachi")
  for index = 1, rawlen(list) do
    local result = visit(index, rawget(list, index))
    if result ~= nil then
      return result
    end
  end
end

-- The rest of Lua 5.1.

function env.unpack(...)
  local list, first, last = ...
  -- The common case makes no further calls, each of which costs two interrupts.
  if first == nil and last == nil and type(list) == "table" and rawlen(list) + select("#", ...) <= UNPACK_MAX then
    return unpack(list, 1, (rawlen(list)))
  end
  expect(list, "table", 1, "unpack")
  first = if first == nil then 1 else integer(first, 2, "unpack")
  last = if last == nil then rawlen(list) else integer(last, 3, "unpack")
  -- Luau wraps an index that does not fit in 32 bits.
  local fits = math.abs(first) < 2 ^ 31 and math.abs(last) < 2 ^ 31
  if not fits or last - first + 1 + select("#", ...) > UNPACK_MAX then
    error("too many results to unpack")
  end
  return unpack(list, first, last)
end

function env.table.setn()
  error("'setn' is obsolete")
end

-- Runs share the collector, so a script cannot steer it.
local COLLECTOR_ANSWERS = { collect = 0, stop = 0, restart = 0, step = false, setpause = 200, setstepmul = 200 }

function env.collectgarbage(option)
  if option == "count" then
    return collectgarbage("count")
  end
  local answer = COLLECTOR_ANSWERS[option or "collect"]
  if answer == nil then
    bad_argument(1, "collectgarbage", "invalid option '" .. tostring(option) .. "'")
  end
  return answer
end

env.math.mod = math.fmod

-- It takes no base.
function env.math.log(number)
  return math.log(number)
end

function env.math.random(...)
  local fraction, count = native.random(), select("#", ...)
  if count == 0 then
    return fraction
  elseif count > 2 then
    error("wrong number of arguments")
  end
  local low = if count == 1 then 1 else integer((...), 1, "random")
  local high = integer((select(count, ...)), count, "random")
  if low > high then
    bad_argument(count, "random", "interval is empty")
  end
  return math.floor(fraction * (high - low + 1)) + low
end

function env.math.randomseed(seed)
  native.seed(integer(seed, 1, "randomseed"))
end

-- The `redis` table.

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.4.0", REDIS_VERSION_NUM = 0x070400, SERVER_NAME = "raftcache",
}
env.redis, env.server = redis, redis

local function fail(text)
  error({ err = "ERR " .. text })
end

redis.call, redis.pcall = native.call, native.pcall

function redis.error_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  local code, message = string.match(text, "^%-?([^ ]*) (.*)")
  if not code then
    code, message = "ERR", string.match(text, "^%-?(.*)")
  end
  return { err = code .. " " .. (string.match(message, "^[\r\n]*(.*[^\r\n])") or "") }
end

function redis.status_reply(...)
  local text = ...
  if select("#", ...) ~= 1 or type(text) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  return { ok = text }
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then
    fail("wrong number of arguments")
  end
  return native.sha1hex(...)
end

function redis.log(...)
  if select("#", ...) < 2 then
    fail("redis.log() requires two arguments or more.")
  end
  local level = tonumber((...)) or fail("First argument must be a number (log level).")
  if not (level >= redis.LOG_DEBUG and level < redis.LOG_WARNING + 1) then
    fail("Invalid debug level.")
  end
  native.log(math.floor(level), select(2, ...))
end

function redis.setresp(...)
  if select("#", ...) ~= 1 then
    fail("redis.setresp() requires one argument.")
  end
  local version = math.floor(tonumber((...)) or 0)
  if version ~= 2 and version ~= 3 then
    fail("RESP version must be 2 or 3.")
  end
  native.set_resp3(version == 3)
end

-- Every write is replicated, whatever the flags.
function redis.set_repl(...)
  if select("#", ...) ~= 1 then
    fail("redis.set_repl() requires two arguments.")
  end
  local flags = tonumber((...)) or 0
  if not (flags >= redis.REPL_NONE and flags < redis.REPL_ALL + 1) then
    fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
end

function redis.replicate_commands()
  return true
end

-- These two answer as Redis does outside its debugger.
function redis.breakpoint()
  return false
end

function redis.debug() end

function redis.acl_check_cmd(...)
  return native.check_rights(...) == 1
end

-- Nothing that two runs share can be written.

setmetatable(env, table.freeze({
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'")
  end,
}))
local string_metatable = getmetatable("")
string_metatable.__index = env.string
for _, shared in { string_metatable, env.string, env.table, env.math, env.os, env.coroutine, redis, env } do
  table.freeze(shared)
end

return env, function(script, ...)
  resume_depth = 0
  local ok, result = xpcall(script, normalize, ...)
  return ok, if ok then result else caught(result)
end

-- The globals of libraries. While its code loads, a library can only register functions. Those get the globals of
-- scripts, without `KEYS` and `ARGV`.

local script_globals, run, flag_bits, limits = ...

local function strict(fields)
  return table.freeze(setmetatable(fields, getmetatable(script_globals)))
end

local call_globals = table.clone(script_globals)
call_globals._G = call_globals
table.freeze(call_globals)

local function check(condition, text)
  if not condition then
    error({ err = "ERR " .. string.gsub(text, "@", "redis.register_function") })
  end
  return condition
end

local function as_text(value)
  return (type(value) == "string" or type(value) == "number") and script_globals.tostring(value)
end

local function as_function(value)
  return type(value) == "function" and value
end

local function as_flags(names)
  if type(names) ~= "table" then
    return false
  end
  local flags = 0
  for _, name in ipairs(names) do
    flags = bit.bor(flags, check(flag_bits[string.lower(as_text(name) or "")], "unknown flag given"))
  end
  return flags
end

local NAMED_ARGUMENTS = {
  function_name = { as_text, "function_name argument given to @ must be a string" },
  description = { as_text, "description argument given to @ must be a string" },
  callback = { as_function, "callback argument given to @ must be a function" },
  flags = { as_flags, "flags argument to @ must be a table representing function flags" },
}

local function entry_of(...)
  local entry, count, first, second = { flags = 0 }, select("#", ...), ...
  if count == 2 then
    entry.function_name = check(as_text(first), "first argument to @ must be a string")
    entry.callback = check(as_function(second), "second argument to @ must be a function")
    return entry
  end
  check(count == 1, "wrong number of arguments to @")
  check(type(first) == "table",
    "calling @ with a single argument is only applicable to Lua table (representing named arguments).")
  for key, value in next, first do
    local name = string.lower(check(as_text(key), "named argument key given to @ is not a string"))
    local convert, problem = unpack(check(NAMED_ARGUMENTS[name], "unknown argument given to @"))
    entry[name] = check(convert(value), problem)
  end
  check(entry.function_name, "@ must get a function name argument")
  check(entry.callback, "@ must get a callback argument")
  return entry
end

-- The library that is loading, if any.
local loading

local load_api = { log = script_globals.redis.log }
for name, value in script_globals.redis do
  if type(value) ~= "function" then
    load_api[name] = value
  end
end

function load_api.register_function(...)
  check(loading, "@ can only be called on FUNCTION LOAD command")
  local entry = entry_of(...)
  local name = entry.function_name
  check(#name <= limits.name_bytes, "a name has at most " .. limits.name_bytes .. " bytes")
  check(string.find(name, "^[%w_]+$"), limits.bad_name)
  check(not loading.names[string.lower(name)], "Function already exists in the library")
  -- Many entries can share one string here, but each gets a copy later.
  loading.bytes += #name + #(entry.description or "")
  check(loading.bytes <= limits.bytes, "names and descriptions have more than " .. limits.bytes .. " bytes")
  loading.names[string.lower(name)] = true
  table.insert(loading.entries, entry)
end

local load_globals = strict({ redis = strict(load_api), server = load_api })

-- Each run sets the phase first, because a stopped one cannot reset it.
local phase = {}

local function load_library(code)
  loading, phase.__index = { entries = {}, names = {}, bytes = 0 }, load_globals
  local ok, raised = run(code)
  return ok, if ok then loading.entries else raised
end

local function call_function(callback, keys, args)
  loading, phase.__index = nil, call_globals
  return run(callback, keys, args)
end

return table.freeze(setmetatable({}, phase)), load_library, call_function

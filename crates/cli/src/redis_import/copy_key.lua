-- Runs writes on a staging key. With a length command, then renames the staging key to the imported key.
-- Returns 0 if the imported key exists and is kept, and -1 if the staging key is incomplete.
-- Each write is its number of arguments, its name and its arguments.
local staging, key = KEYS[1], KEYS[2]
local database, replace, ttl_ms, length_command, length, is_staged = unpack(ARGV, 1, 6)
redis.call('SELECT', database)

local function fail(reply)
  redis.call('DEL', staging)
  return reply
end

-- Returns the command's error, or else nil and its reply.
local function run(name, ...)
  local reply = redis.pcall(name, staging, ...)
  if type(reply) == 'table' and reply.err then return reply end
  return nil, reply
end

if replace == 'false' and redis.call('EXISTS', key) == 1 then return fail(0) end
if is_staged == 'true' and redis.call('EXISTS', staging) == 0 then return -1 end
local at, problem, found = 7, nil, nil
while at <= #ARGV do
  local last = at + 1 + tonumber(ARGV[at])
  problem = run(unpack(ARGV, at + 1, last))
  if problem then return fail(problem) end
  at = last + 1
end

-- Writes stay after an error, so the rename comes last. A TTL of 0 would delete the staging key.
if ttl_ms == '-1' then problem = run('PERSIST') else problem = run('PEXPIRE', ttl_ms == '0' and '1' or ttl_ms) end
if not problem and length_command ~= '' then
  problem, found = run(length_command)
  if not problem and found ~= tonumber(length) then problem = -1 end
  problem = problem or run('RENAME', key)
end
return problem and fail(problem) or 1

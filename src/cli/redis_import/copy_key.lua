-- Runs writes on a staging key. With a length command, then renames the staging key to the imported key.
-- Returns 0 if the imported key exists and is kept. Each write is its number of arguments, its name and its arguments.
local staging, key = KEYS[1], KEYS[2]
local database, replace, ttl_ms, length_command, length = unpack(ARGV, 1, 5)
redis.call('SELECT', database)

local function fail(reply)
  redis.call('DEL', staging)
  return reply
end

if replace == 'false' and redis.call('EXISTS', key) == 1 then return fail(0) end
local at = 6
while at <= #ARGV do
  local last = at + 1 + tonumber(ARGV[at])
  local reply = redis.pcall(ARGV[at + 1], staging, unpack(ARGV, at + 2, last))
  if type(reply) == 'table' and reply.err then return fail(reply) end
  at = last + 1
end

local written = staging
if length_command ~= '' then
  if redis.call(length_command, staging) ~= tonumber(length) then
    return fail(redis.error_reply('ERR the copy is incomplete: a part of it was evicted, or the key changed'))
  end
  local reply = redis.pcall('RENAME', staging, key)
  if reply.err then return fail(reply) end
  written = key
end
if ttl_ms == '-1' then redis.call('PERSIST', written) else redis.call('PEXPIRE', written, ttl_ms) end
return 1

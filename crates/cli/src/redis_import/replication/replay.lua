-- Replays writes in order, and returns the places of those that failed, from 0 on.
-- ARGV[1] has five numbers for each write: its database; how many required keys, required fields and words follow in ARGV;
-- and the place among the words of a sorted set whose scores must be equal, or 0.
-- ARGV[2] is the source's eviction policy, which decides the strings that are kept. The writes follow it.
local function score(key, rank)
  return redis.pcall('ZRANGE', key, rank, rank, 'WITHSCORES')[2]
end
local function is_error(reply)
  return type(reply) == 'table' and reply.err
end
-- A filter reports errors by item, and a document answers nil for a path that it cannot set.
local function has_failed(name, key, reply)
  -- Some sources keep a document that has lost its last value.
  if name == 'JSON.DEL' and redis.pcall('EXISTS', key) ~= 1 then return true end
  if name == 'BF.INSERT' then
    for _, item in ipairs(reply) do
      if is_error(item) then return true end
    end
  end
  return is_error(reply) or (not reply and (name == 'JSON.SET' or name == 'JSON.MERGE'))
end
-- Only a node that keeps no strings lacks this command.
redis.pcall('RAFTCACHE.KEEP', ARGV[2])
local at, place, selected, failed = 3, 0, '0', {}
for database, keys, fields, words, lexical in string.gmatch(ARGV[1], '(%d+) (%d+) (%d+) (%d+) (%d+),') do
  if database ~= selected then
    redis.call('SELECT', database)
    selected = database
  end
  local first, holds = at + keys + fields, true
  for key = at, at + keys - 1 do
    holds = holds and redis.pcall('EXISTS', ARGV[key]) == 1
  end
  for field = at + keys, first - 1 do
    holds = holds and redis.pcall('HEXISTS', ARGV[first + 1], ARGV[field]) == 1
  end
  if holds and lexical ~= '0' then
    holds = score(ARGV[first + lexical], '0') == score(ARGV[first + lexical], '-1')
  end
  at = first + words
  if holds then
    local reply = redis.pcall(unpack(ARGV, first, at - 1))
    holds = not has_failed(ARGV[first], ARGV[first + 1], reply)
  end
  if not holds then failed[#failed + 1] = place end
  place = place + 1
end
return failed

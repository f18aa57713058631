-- Renders the outcome of a case as one line of ASCII. Runs unchanged in Redis.
local function show(value)
    if type(value) == 'string' then
        local function escape(byte) return string.format('\\%03d', byte:byte()) end
        return "'" .. value:gsub('[^ -~]', escape) .. "'"
    elseif type(value) == 'number' then
        return value ~= value and 'nan' or string.format('%.17g', value)
    elseif type(value) == 'table' then
        local fields = {}
        for key, field in pairs(value) do fields[#fields + 1] = show(key) .. '=' .. show(field) end
        table.sort(fields)
        return '{' .. table.concat(fields, ',') .. '}'
    end
    return value == cjson.null and 'null' or tostring(value)
end

local function outcome(ok, ...)
    if not ok then
        return 'error: ' .. tostring((...)):gsub('^user_script:%d+: ', ''):gsub('^runtime error: ', ''):gsub('\n.*', '')
    end
    local shown = {}
    for i = 1, select('#', ...) do shown[i] = show((select(i, ...))) end
    return '(' .. table.concat(shown, ', ') .. ')'
end

local function nest(depth)
    local value = {}
    for _ = 2, depth do value = {value} end
    return value
end

local function cycle()
    local value = {}
    value[1] = value
    return value
end

-- Applies a setting, and returns the outcome of `call`.
local function after(_, call, ...) return call(...) end

-- What a script sees besides Lua itself. Called once, with what the host offers and the table of globals. Returns the
-- function that compiles a script.
local host, globals = ...
local error, pcall, xpcall, type, tostring, tonumber, select, setmetatable, rawget, rawset, pairs =
    error, pcall, xpcall, type, tostring, tonumber, select, setmetatable, rawget, rawset, pairs
local gsub, sub, len, format, concat = string.gsub, string.sub, string.len, string.format, table.concat

-- Read-only proxies for the tables that no script may change.
local protected = setmetatable({}, { __mode = "k" })

local function modified()
    error("Attempt to modify a readonly table", 2)
end

local function protect(contents)
    local front = setmetatable({}, { __index = contents, __newindex = modified, __metatable = false })
    protected[front] = contents
    return front
end

local redis = {
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
    REPL_NONE = 0,
    REPL_AOF = 1,
    REPL_SLAVE = 2,
    REPL_REPLICA = 2,
    REPL_ALL = 3,
    REDIS_VERSION = "7.4.0",
    REDIS_VERSION_NUM = 0x00070400,
}

-- The present run's seed for `math.random`, unless it was used.
local unused_seed

-- The last error of `redis.call`, and the script's line that called it.
local raised, raised_at
local function caller_line()
    -- Level 1 is `pcall`, and 3 is `redis.call`.
    local _, where = pcall(error, "", 4)
    return where:match("^user_script:(%d+):")
end

-- An error of the host is a userdata, with a traceback after its first line.
local function host_error_text(err)
    return (gsub(gsub(tostring(err), "\n.*", ""), "^runtime error: ", ""))
end

local execute = host.execute
function redis.pcall(...)
    return (execute(...))
end

local function raising(execute)
    return function(...)
        local reply, is_error = execute(...)
        if is_error then
            raised, raised_at = reply, caller_line()
            error(reply, 0)
        end
        return reply
    end
end
redis.call = raising(execute)
-- `redis.call` where the script discards the reply: see unused_replies.rs.
redis.____ = raising(host.execute_unused)

function redis.error_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    if sub(text, 1, 1) == "-" then
        text = sub(text, 2)
    end
    return { err = text:find(" ", 1, true) and text or "ERR " .. text }
end

function redis.status_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    return { ok = text }
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then
        error("wrong number of arguments", 0)
    end
    return host.sha1hex(tostring((...)))
end

function redis.setresp(version)
    if version ~= 2 and version ~= 3 then
        error("RESP version must be 2 or 3.", 0)
    end
    host.set_protocol(version)
end

-- Effects are always replicated, and script logs are discarded.
function redis.log() end
function redis.set_repl() end
function redis.replicate_commands() return true end
function redis.breakpoint() return false end

local strings = {}
for name, value in pairs(string) do strings[name] = value end
strings.find, strings.match = host.patterns.find, host.patterns.match
local search = host.patterns.search

function strings.gmatch(text, pattern)
    local from = 0
    local function found(start, stop, ...)
        if not start then return nil end
        from = stop > start and stop or stop + 1
        return ...
    end
    return function() return found(search(text, pattern, from, false)) end
end

-- The text for a match, by the last argument of `gsub`. `...` are the captures.
local function replaced(replacement, whole, ...)
    local kind = type(replacement)
    local value
    if kind == "function" then
        value = replacement(...)
    elseif kind == "table" then
        value = replacement[(...)]
    else
        local captures, count = { ... }, select("#", ...)
        return (gsub(replacement, "%%(.?)", function(escaped)
            if escaped == "0" then return whole end
            local number = tonumber(escaped)
            if not number then return escaped end
            if number > count then error("invalid capture index", 0) end
            return captures[number]
        end))
    end
    if not value then return whole end
    if type(value) ~= "string" and type(value) ~= "number" then
        error("invalid replacement value (a " .. type(value) .. ")", 0)
    end
    return value
end

function strings.gsub(text, pattern, replacement, most)
    local kind = type(replacement)
    if kind ~= "string" and kind ~= "number" and kind ~= "table" and kind ~= "function" then
        error("bad argument #3 to 'gsub' (string/function/table expected)", 2)
    end
    local length, anchored = len(text), sub(pattern, 1, 1) == "^"
    local parts, count, from, copied = {}, 0, 0, 0
    local function add(start, stop, ...)
        if not start then return false end
        count = count + 1
        parts[2 * count - 1] = sub(text, copied + 1, start)
        parts[2 * count] = replaced(replacement, sub(text, start + 1, stop), ...)
        copied = stop
        from = stop > start and stop or stop + 1
        return not anchored
    end
    most = most or length + 1
    while count < most and from <= length and add(search(text, pattern, from, anchored)) do end
    parts[2 * count + 1] = sub(text, copied + 1)
    return concat(parts), count
end
strings.dump, strings.gfind = nil, strings.gmatch

-- The time limit isn't checked within Lua's own functions. Only the memory limit stops this one.
local rep = string.rep
function strings.rep(text, count)
    return text == "" and "" or rep(text, count)
end

-- A generator of 48 bits, in two halves, as Redis has it: with one seed it gives the same numbers everywhere.
local maths = {}
for name, value in pairs(math) do maths[name] = value end
local high, low
local function seed(number)
    unused_seed = nil
    number = math.floor(number) % 4294967296
    high, low = math.floor(number / 256), (number % 256) * 65536 + 0x330E
end
local function next_number()
    if unused_seed then seed(unused_seed) end
    -- 0x5DEECE66D is 0x5DE * 2^24 + 0xECE66D.
    local product = low * 0xECE66D + 0xB
    local carry = math.floor(product / 16777216)
    high = (high * 0xECE66D + low * 0x5DE + carry) % 16777216
    low = product % 16777216
    return math.floor(high * 128 + low / 131072)
end
function maths.randomseed(number) seed(number) end
function maths.random(...)
    local share = (next_number() % 2147483647) / 2147483647
    local count = select("#", ...)
    if count == 0 then return share end
    local first, last = ...
    if count == 1 then first, last = 1, first end
    if count > 2 then error("wrong number of arguments", 2) end
    if first > last then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
    return math.floor(share * (last - first + 1)) + first
end

-- A script that catches errors would otherwise keep catching the error that aborts it.
local function unless_over(ok, ...)
    if not ok and (...) == "not enough memory" then host.stop_for_memory() end
    if host.is_over() then error("the script was aborted", 0) end
    return ok, ...
end
local coroutines = {}
for name, value in pairs(coroutine) do coroutines[name] = value end
-- A new coroutine counts its instructions from zero, so many short ones would never reach a time check.
local create, resume, check_time = coroutine.create, coroutine.resume, host.check_time
function coroutines.resume(...)
    check_time()
    return unless_over(resume(...))
end
local function results_or_error(ok, ...)
    if not ok then error((...), 2) end
    return ...
end
function coroutines.wrap(body)
    local thread = create(body)
    return function(...) return results_or_error(coroutines.resume(thread, ...)) end
end

-- These write without asking the tables' protection, and run in one step from a position to the table's length. With a
-- few gaps in the right places, a small table has a length of a billion.
local MAX_LENGTH = 4e6
local function checked(target)
    if protected[target] then modified() end
    if type(target) == "table" and #target > MAX_LENGTH then error("the table has too many gaps", 3) end
    return target
end
local tables = {}
for name, value in pairs(table) do tables[name] = value end
local insert, remove, sort, foreach, foreachi = table.insert, table.remove, table.sort, table.foreach, table.foreachi
function tables.insert(target, ...)
    if select("#", ...) == 2 and (tonumber((...)) or 0) % 2 ^ 32 > MAX_LENGTH then
        error("bad argument #2 to 'insert' (position out of bounds)", 2)
    end
    return insert(checked(target), ...)
end
function tables.remove(target, ...) return remove(checked(target), ...) end
-- Each visit and each comparison is a call of Lua code, where the time is checked.
function tables.foreach(target, visit) return foreach(target, function(key, value) return visit(key, value) end) end
function tables.foreachi(target, visit)
    return foreachi(checked(target), function(index, value) return visit(index, value) end)
end
local function is_less(a, b) return a < b end
function tables.sort(target, less)
    return sort(checked(target), less and function(a, b) return less(a, b) end or is_less)
end

local visible = {
    assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs, select = select,
    tonumber = tonumber, tostring = tostring, type = type, rawequal = rawequal,
    rawget = rawget, _VERSION = _VERSION, getmetatable = getmetatable,
    string = protect(strings), table = protect(tables), math = protect(maths), coroutine = protect(coroutines),
    redis = protect(redis), server = protect(redis), cjson = protect(host.cjson), cmsgpack = protect(host.cmsgpack),
    struct = protect(host.struct), bit = protect(host.bit), os = protect({ clock = host.clock }),
}
-- Lua's own function overflows an integer when it counts the results, and then writes beyond its stack
-- (CVE-2025-46817).
local MAX_RESULTS, MAX_INDEX = 8000, 2 ^ 31 - 1
local unpack = unpack
function visible.unpack(...)
    local list, first, last = ...
    local from, to = tonumber(first or 1), tonumber(last or type(list) == "table" and #list or 0)
    -- The arguments and the results share the stack's limit, so a call with one argument can return 7,999 results.
    local most = MAX_RESULTS - select("#", ...)
    if from and to and not (from > -MAX_INDEX and to < MAX_INDEX and to - from < most) then
        error("too many results to unpack", 2)
    end
    if from and to and from >= to + 1 and type(list) == "table" then return end
    return unpack(...)
end
-- As in Redis, `pcall` returns the errors of commands and libraries as strings.
local function with_error_text(ok, ...)
    if ok then return ok, ... end
    local err = ...
    if type(err) == "userdata" then return false, host_error_text(err) end
    local text = type(err) == "table" and rawget(err, "err")
    return false, type(text) == "string" and text or err
end
-- The host's `pcall` needs free slots on the stack, which the results of `unpack` may have filled. So many arguments
-- bypass it in a table.
local MAX_PCALL_ARGUMENTS = MAX_RESULTS - 32
local function spread(values, first, last)
    if last - first < MAX_PCALL_ARGUMENTS then return unpack(values, first, last) end
    return values[first], spread(values, first + 1, last)
end
local function pcall_with_many(call, ...)
    local values, count = { ... }, select("#", ...)
    return pcall(function() return call(spread(values, 1, count)) end)
end
function visible.pcall(...)
    local protected_call = select("#", ...) > MAX_PCALL_ARGUMENTS and pcall_with_many or pcall
    return with_error_text(unless_over(protected_call(...)))
end
function visible.xpcall(call, handler)
    -- Nothing could abort a handler that is called for the timeout error.
    return unless_over(xpcall(call, function(err)
        return host.is_over() and err or handler(type(err) == "userdata" and host_error_text(err) or err)
    end))
end
function visible.rawset(target, name, value)
    if protected[target] then modified() end
    return rawset(target, name, value)
end
function visible.setmetatable(target, metatable)
    if protected[target] then modified() end
    return setmetatable(target, metatable)
end
local collectgarbage = collectgarbage
function visible.collectgarbage(option)
    return option == "count" and collectgarbage("count") or 0
end
-- The compiler takes quadratic time for some texts, so it reads them in pieces, with a time check before each. Scripts
-- never get `load` itself, and no garbage is collected meanwhile: a collection within a reader frees what the parser
-- still uses (CVE-2025-49844).
local PIECE_BYTES = 1024
local load, byte = load, string.byte
local function compile(text, name)
    -- Precompiled code could do anything.
    if byte(text, 1) == 27 then return nil, "attempt to load a binary chunk" end
    local read = 0
    local function next_piece()
        check_time()
        read = read + PIECE_BYTES
        return sub(text, read - PIECE_BYTES + 1, read)
    end
    collectgarbage("stop")
    local compiled, failure = load(next_piece, name)
    collectgarbage("restart")
    return unless_over(compiled, failure)
end
function visible.loadstring(text, name) return compile(text, name or text) end

local metatable = getmetatable("")
metatable.__index = visible.string
metatable.__metatable = false

for name in pairs(globals) do globals[name] = nil end
setmetatable(visible, {
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
})
setmetatable(globals, { __index = visible, __newindex = modified, __metatable = false })
protected[globals] = visible
visible._G = globals

local function error_reply(result, sha)
    local where = format(" script: %s, on @user_script:", sha)
    if type(result) == "table" then
        return { err = tostring(rawget(result, "err") or "ERR unknown error") .. where .. (result == raised and raised_at or "1") .. "." }
    end
    result = type(result) == "userdata" and host_error_text(result) or tostring(result)
    -- The host undoes a script that has passed a limit.
    if result:find("not enough memory", 1, true) then host.stop_for_memory() end
    local line = result:match("^user_script:(%d+):") or "1"
    return { err = "ERR " .. gsub(result, "\n.*", "") .. where .. line .. "." }
end

return function(text, marked, sha)
    -- A syntax error quotes the original text.
    local script, failure = marked and compile(marked, "=user_script")
    if not script then script, failure = compile(text, "=user_script") end
    if not script then return nil, failure end
    return function(keys, args, random)
        unused_seed, raised = random, nil
        visible.KEYS, visible.ARGV = keys, args
        local ok, result = pcall(script)
        if ok then return result end
        return error_reply(result, sha)
    end
end

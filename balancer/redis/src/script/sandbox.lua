-- Builds the globals of scripts, and returns the function that evaluates a script. `sandbox.rs` runs this once for each interpreter.
--
-- Scripts share the interpreter, so they must not be able to change anything that outlives them. They see each library through an empty
-- proxy table. All state of an evaluation is in the locals that `evaluate` resets.
local native = ...

local error, next, pcall, xpcall, select, tonumber, tostring, type = error, next, pcall, xpcall, select, tonumber, tostring, type
local unpack, rawset, setmetatable, loadstring, collectgarbage = unpack, rawset, setmetatable, loadstring, collectgarbage
local string, table, math, coroutine = string, table, math, coroutine
local byte, concat, floor, create, resume = string.byte, table.concat, math.floor, coroutine.create, coroutine.resume
local charge, is_stopped, random, seed_random = native.charge, native.is_stopped, native.random, native.seed_random

-- Maximum number of nested calls of string.gsub with a function or a table. Each takes 8 KiB of the thread's stack.
local GSUB_DEPTH_MAX = 16
-- Bound of the indexes of `unpack`.
local INDEX_MAX = 2^29
-- Length of the longest list without holes that fits into the memory of a script.
local LIST_LENGTH_MAX = 2^24
-- Number of instructions between two calls of the hook, which checks the budget.
local HOOK_STEPS = native.hook_steps
-- Maximum number of arguments that a function in Rust takes without a table.
local DIRECT_ARGUMENTS_MAX = native.direct_arguments_max
local READONLY = 'Attempt to modify a readonly table'

local run_command, is_resp3, json_settings, gsub_depth, error_line
-- The functions of a library by name, and what FUNCTION LIST shows of them. They are set only while the library registers them.
local callbacks, registered

local globals = {_VERSION = _VERSION, string = string, table = table, math = math, coroutine = coroutine}
for name in string.gmatch('assert error gcinfo getmetatable ipairs next pairs rawequal rawget select tonumber tostring type', '%S+') do
  globals[name] = _G[name]
end

-- Read-only tables

local proxies = {}
local function refuse_write() error(READONLY, 2) end
local hidden_metatable = setmetatable({}, {__newindex = refuse_write, __metatable = false})
proxies[hidden_metatable] = true

local function protect(proxy, contents)
  proxies[proxy] = true
  return setmetatable(proxy, {__index = contents, __newindex = refuse_write, __metatable = hidden_metatable})
end

function globals.rawset(target, key, value)
  if proxies[target] then error(READONLY, 2) end
  return rawset(target, key, value)
end

function globals.setmetatable(target, metatable)
  if proxies[target] then error(READONLY, 2) end
  return setmetatable(target, metatable)
end

-- Errors. Every function that catches one passes its results through `caught`, so that a stopped script cannot continue.

local function caught(ok, ...)
  if not ok and is_stopped((...) == 'not enough memory') then error('the script is stopped', 0) end
  return ok, ...
end

local function rethrown(ok, ...)
  if not ok then error((...), 0) end
  return ...
end

-- The error of `redis.call` is a table, but scripts expect a string from `pcall`.
local function with_error_text(ok, ...)
  local failure = ...
  if not ok and type(failure) == 'table' and type(failure.err) == 'string' then return false, failure.err end
  return ok, ...
end

function globals.pcall(...) return with_error_text(caught(pcall(...))) end

-- Calls the handler after unwinding. Lua's `xpcall` would call it from the hook that stops a script, where no hook can stop the handler.
function globals.xpcall(body, handler)
  local function handled(ok, ...)
    if ok then return true, ... end
    return false, (select(2, caught(pcall(handler, (...)))))
  end
  return handled(caught(pcall(body)))
end

-- Lua counts the instructions of each coroutine from zero, so short ones would never reach the hook.
function coroutine.create(body)
  charge(HOOK_STEPS)
  return create(body)
end

function coroutine.resume(...) return caught(resume(...)) end

function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return rethrown(caught(resume(thread, ...))) end
end

-- Functions of Lua that are unsafe with some arguments

-- Lua does not verify bytecode.
function globals.loadstring(text, name)
  if byte(text) == 27 then return nil, 'attempt to load a binary chunk' end
  local _, refusal = native.compiler.check(1, text)
  if refusal then return nil, select(2, caught(false, refusal)) end
  local compiled, failure = loadstring(text, name)
  if compiled then return compiled end
  caught(false, failure)
  return nil, failure
end

function globals.load(read, name)
  local pieces = {}
  for piece in read do
    if piece == '' then break end
    pieces[#pieces + 1] = piece
  end
  return globals.loadstring(concat(pieces), name)
end

-- The other options would change the collector for later scripts.
function globals.collectgarbage(option)
  if option == 'count' then return collectgarbage('count') end
  if option == nil or option == 'collect' then
    charge(10 * collectgarbage('count'))
    collectgarbage()
  end
  return 0
end

-- The size of the range overflows in C.
function globals.unpack(list, first, last)
  if first == nil and last == nil then return unpack(list) end
  local from, to = tonumber(first or 1), tonumber(last or #list)
  if from and to and not (math.abs(from) < INDEX_MAX and math.abs(to) < INDEX_MAX) then error('too many results to unpack', 2) end
  return unpack(list, first, last)
end

local rep = string.rep
function string.rep(text, count)
  if text == '' then return '' end
  return rep(text, count)
end

-- Functions in Rust take the number of their arguments first, and return a result or an error.

local function library(functions, has_several_results)
  local wrapped = {}
  for name, call in next, functions do
    wrapped[name] = function(...)
      local count, result, failure = select('#', ...)
      if count <= DIRECT_ARGUMENTS_MAX then result, failure = call(count, ...) else result, failure = call(count, {...}) end
      if failure then error(failure, 2) end
      if has_several_results then return unpack(result, 1, result.n) end
      return result
    end
  end
  return wrapped
end

-- Functions of `table` that loop in C, where the hook does not run

local insert, remove, foreachi, sort = table.insert, table.remove, table.foreachi, table.sort

-- Counts a loop from `position` to the end of a list. A list with a few elements can have any length, if it has holes.
local function charge_loop(list, position)
  position = tonumber(position)
  if not position or type(list) ~= 'table' then return end -- Lua reports the wrong type
  local count = #list - position
  if not (count <= LIST_LENGTH_MAX and position < 2^31) then error('position out of bounds, or table too sparse', 3) end
  if count > HOOK_STEPS then charge(count) end
end

function table.insert(list, ...)
  if select('#', ...) == 2 then charge_loop(list, (...)) end
  return insert(list, ...)
end

function table.remove(list, position)
  if position ~= nil then charge_loop(list, position) end
  return remove(list, position)
end

function table.foreachi(list, visit)
  charge_loop(list, 1)
  return foreachi(list, visit)
end

-- The hook runs during a sort only if each comparison calls Lua code.
local function ascending(a, b) return a < b end
function table.sort(list, is_less)
  if is_less == nil then return sort(list, ascending) end
  return sort(list, function(a, b) return is_less(a, b) end)
end

-- String patterns. See `pattern.rs`.

local dry_run = library(native.string)
local find, match, gmatch, gsub = string.find, string.match, string.gmatch, string.gsub

function string.find(text, pattern, start, is_plain)
  return find(text, pattern, dry_run.find(text, pattern, start, is_plain), is_plain)
end

function string.match(text, pattern, start)
  return match(text, pattern, dry_run.match(text, pattern, start))
end

function string.gmatch(text, pattern)
  dry_run.gmatch(text, pattern)
  return gmatch(text, pattern)
end
string.gfind = string.gmatch

local function leave_gsub(...)
  gsub_depth = gsub_depth - 1
  return rethrown(caught(...))
end

function string.gsub(text, pattern, replacement, count)
  count = dry_run.gsub(text, pattern, replacement, count)
  if type(replacement) == 'string' then return gsub(text, pattern, replacement, count) end
  if gsub_depth >= GSUB_DEPTH_MAX then error('C stack overflow', 2) end
  gsub_depth = gsub_depth + 1
  return leave_gsub(pcall(gsub, text, pattern, replacement, count))
end

-- Random numbers. Those of Lua come from the C library, whose state all threads share.

local truncate = math.modf

function math.random(low, high)
  if low == nil then return random() end
  if high == nil then low, high = 1, low end
  low, high = truncate(low), (truncate(high))
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return floor(random() * (high - low + 1)) + low
end

function math.randomseed(seed)
  if tonumber(seed or false) == nil then error("bad argument #1 to 'randomseed' (number expected)", 2) end
  seed_random((truncate(seed)))
end

-- The libraries of Redis

globals.bit = library(native.bit)
globals.struct = library(native.struct, true)
globals.cmsgpack = library(native.cmsgpack, true)

local json = library(native.cjson)
globals.cjson = {null = native.null}
function globals.cjson.encode(value) return json.encode(value, json_settings) end
function globals.cjson.decode(text) return json.decode(text, json_settings) end
for _, name in next, {'encode_max_depth', 'decode_max_depth', 'encode_number_precision', 'encode_invalid_numbers',
                      'decode_invalid_numbers', 'encode_sparse_array', 'encode_keep_buffer'} do
  globals.cjson[name] = function(value)
    json_settings = json_settings or {}
    if value ~= nil then json_settings[name] = value ~= 'off' and value end
    return json_settings[name]
  end
end

local redis = library(native.redis)
globals.redis, globals.server = redis, redis
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = native.version, native.version_number

local function command_function(raises_errors)
  return function(...)
    local count, reply, failure = select('#', ...)
    if count <= DIRECT_ARGUMENTS_MAX then
      reply, failure = run_command(is_resp3, count, ...)
    else
      reply, failure = run_command(is_resp3, count, {...})
    end
    if failure then error(failure, 2) end
    if raises_errors and type(reply) == 'table' and reply.err then error(reply) end
    return reply
  end
end
redis.call, redis.pcall = command_function(true), command_function(false)

function redis.status_reply(text)
  if type(text) ~= 'string' then return {err = 'ERR wrong number or type of arguments'} end
  return {ok = text}
end

-- The first word of an error is its code, so a text of one word gets the generic code.
function redis.error_reply(text)
  if type(text) ~= 'string' then return {err = 'ERR wrong number or type of arguments'} end
  if byte(text) == byte('-') then text = string.sub(text, 2) end
  return {err = find(text, ' ', 1, true) and text or 'ERR ' .. text}
end

function redis.setresp(version)
  version = tonumber(version)
  if version ~= 2 and version ~= 3 then error('RESP version must be 2 or 3.', 2) end
  is_resp3 = version == 3
end

-- All writes are replicated, whatever a script asks for.
function redis.replicate_commands() return true end

function redis.set_repl(flags)
  if flags ~= 0 and flags ~= 1 and flags ~= 2 and flags ~= 3 then
    error('Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.', 2)
  end
end

local REGISTRATION_TYPES = {function_name = 'string', callback = 'function', description = 'string', flags = 'table'}

function redis.register_function(name, callback, ...)
  if not callbacks then error('redis.register_function can only be called on FUNCTION LOAD command', 2) end
  if select('#', ...) > 0 then error('wrong number of arguments to redis.register_function', 2) end
  local given = type(name) == 'table' and name or {function_name = name, callback = callback}
  for field, value in next, given do
    local wanted = REGISTRATION_TYPES[field]
    if not wanted then error('unknown argument given to redis.register_function', 2) end
    if type(value) ~= wanted then error(field .. ' argument given to redis.register_function must be a ' .. wanted, 2) end
  end
  if not (given.function_name and given.callback) then
    error('redis.register_function must get a function name and a callback', 2)
  end
  local key = string.lower(given.function_name)
  if callbacks[key] then error('Function already exists in the library', 2) end
  callbacks[key] = given.callback
  registered[#registered + 1] = {given.function_name, given.description or false, given.flags or {}}
end

function redis.breakpoint() return false end
function redis.debug() end

-- Replace the globals. From here on, this file uses only its locals.

for name, contents in next, globals do
  if type(contents) == 'table' then globals[name] = protect({}, contents) end
end
getmetatable('').__metatable = protect({}, {__index = globals.string})
setmetatable(globals, {__index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end})
local environment = _G
for name in next, environment do environment[name] = nil end
globals._G = protect(environment, globals)

local script_line = native.script_line
local function note_line(failure)
  error_line = script_line()
  return failure
end

local all_proxies = {}
for proxy in next, proxies do all_proxies[#all_proxies + 1] = proxy end

local function refuse_command() return nil, 'a library cannot call commands while it is loaded' end

-- Runs a library, and then its function `entry`. If `entry` is true, returns what the library has registered instead.
local function run_library(script, keys, arguments, entry)
  callbacks, registered, run_command = {}, {}, refuse_command
  script()
  if entry == true then return registered end
  local callback = callbacks[string.lower(entry)]
  callbacks, run_command, is_resp3 = nil, native.run_command, false
  if not callback then error('the library has not registered the function this time', 0) end
  return (callback(keys, arguments))
end

-- Returns whether the script has succeeded, its result or error, the line of the error, whether it uses RESP3, and whether the interpreter
-- can be used again.
return function(script, keys, arguments, entry)
  local body = script
  if entry then
    body = function() return run_library(script, keys, arguments, entry) end
  else
    globals.KEYS, globals.ARGV = keys, arguments
  end
  run_command, is_resp3, json_settings, gsub_depth, error_line = native.run_command, false, nil, 0, nil
  local ok, result = caught(xpcall(body, note_line))
  callbacks, registered = nil, nil
  globals.KEYS, globals.ARGV, run_command, json_settings = nil, nil, nil, nil
  -- Functions such as `table.insert` ignore metatables.
  local is_clean = true
  for at = 1, #all_proxies do
    if next(all_proxies[at]) ~= nil then is_clean = false end
  end
  return ok, result, error_line, is_resp3, is_clean
end

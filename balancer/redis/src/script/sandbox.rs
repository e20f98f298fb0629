//! The Lua interpreter of a thread. `sandbox.lua` defines what scripts can reach.

use super::convert::{Converter, command_words};
use super::meter::{Budget, Meter, Stop};
use super::native::{Call, DIRECT_ARGUMENTS_MAX, Native};
use super::random::Random;
use super::source::{Digest, Script, check_jumps, compile_steps};
use super::{binary, json, library, pattern};
use crate::commands::info::REDIS_VERSION;
use crate::resp::reply::Reply;
use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, Result, StdLib, Table, Value, VmState};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Number of Lua instructions between two checks of the budget.
const HOOK_STEPS: u32 = 200;
/// Steps that a command counts as, besides its arguments and its reply.
const COMMAND_STEPS: u64 = 50;
/// Maximum number of compiled scripts in an interpreter.
const COMPILED_MAX: usize = 256;
/// Maximum memory that an idle interpreter keeps.
const IDLE_BYTES_MAX: usize = 8 << 20;
/// Maximum length of the text of a script's error.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Number of stack frames that are searched for the line of an error.
const FRAMES_MAX: usize = 16;
/// The name of a script in errors.
const CHUNK_NAME: &str = "@user_script";

thread_local! {
    /// Empty during an evaluation, so that a panic discards the interpreter.
    static IDLE: Cell<Option<Sandbox>> = const { Cell::new(None) };
}

/// Executes the commands of a script.
pub(super) trait Host: Any {
    /// Executes a command. There is at least one word.
    fn run(&mut self, words: &[Bytes]) -> Reply;
    /// Returns the memory that commands have taken so far, for new values, messages and the states of rows.
    fn added_bytes(&self) -> usize;
    /// Returns the time that the script has besides that of its budget.
    fn extra_time(&self) -> Duration {
        Duration::ZERO
    }
    /// Receives the number of steps of a finished evaluation, and its processor time.
    fn count_work(&mut self, _steps: u64, _time: Duration) {}
    /// Returns whether a command has missed a row, so that the result of the evaluation will be discarded.
    fn is_speculative(&self) -> bool;
}

/// What an evaluation does with its script.
#[derive(Clone, Copy)]
pub(super) enum Entry<'a> {
    /// Runs it.
    Script,
    /// Runs it as a library, and replies with the functions that it registers.
    Registration,
    /// Runs it as a library, and then calls the function of this name.
    Function(&'a [u8]),
}

/// The input of an evaluation. With equal replies to its commands, equal inputs give equal results.
pub(super) struct Input<'a> {
    pub(super) script: &'a Script,
    pub(super) entry: Entry<'a>,
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
    /// Seed of `math.random`.
    pub(super) seed: u64,
    pub(super) budget: Budget,
}

/// Checks the syntax of a script.
///
/// # Errors
/// The script does not compile.
pub(super) fn compile(script: &Script) -> std::result::Result<(), Reply> {
    let mut sandbox = Sandbox::take().map_err(|error| error_reply(&error))?;
    let compiled = sandbox.compiled(script).map(drop).map_err(|error| error_reply(&error));
    sandbox.release();
    compiled
}

/// Evaluates a script, and returns its reply and the host. An error of the script is a reply, too.
///
/// # Errors
/// The script was stopped. The effects of its commands must be discarded.
pub(super) fn evaluate<H: Host>(input: &Input<'_>, host: Box<H>) -> (std::result::Result<Reply, Stop>, Box<H>) {
    let mut sandbox = match Sandbox::take() {
        Ok(sandbox) => sandbox,
        Err(error) => return (Ok(error_reply(&error)), host),
    };
    let result = sandbox.evaluate(input, host);
    let mut host = sandbox.host.take().expect("the evaluation has set it");
    host.count_work(sandbox.meter.executed_steps(), sandbox.meter.used_time());
    (finish(sandbox, result), (host as Box<dyn Any>).downcast().expect("it is the same host"))
}

/// After a stop or an error outside of the script, the interpreter is dropped: it may have been interrupted anywhere.
fn finish(sandbox: Sandbox, result: Result<(Reply, bool)>) -> std::result::Result<Reply, Stop> {
    match (result, sandbox.meter.stopped()) {
        (_, Some(stop)) => Err(stop),
        (Err(Error::MemoryError(_)), None) => Err(Stop::Memory),
        (Err(error), None) => Ok(error_reply(&error)),
        (Ok((reply, is_clean)), None) => {
            if is_clean {
                sandbox.release();
            }
            Ok(reply)
        }
    }
}

fn error_reply(error: &Error) -> Reply {
    match error {
        Error::SyntaxError { message, .. } => {
            Reply::error(format_args!("Error compiling script (new function): {message}"))
        }
        _ => Reply::error(format_args!("Error running script: {error}")),
    }
}

type HostSlot = RefCell<Option<Box<dyn Host>>>;

struct Sandbox {
    compiled: BTreeMap<Digest, Function>,
    /// The function that `sandbox.lua` returns.
    evaluate: Function,
    /// Set during an evaluation. Lending it in a scope instead would create the function of `redis.call` each time.
    host: Rc<HostSlot>,
    meter: Rc<Meter>,
    random: Rc<Random>,
    lua: Lua,
}

impl Sandbox {
    /// Returns the interpreter of this thread, or a new one.
    fn take() -> Result<Self> {
        if let Some(sandbox) = IDLE.take() {
            return Ok(sandbox);
        }
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let (meter, random) = (Rc::new(Meter::new()), Rc::new(Random::default()));
        // mlua keeps Rust's references on a Lua stack, and ends the process if that cannot grow. So it grows now, without a memory limit.
        drop((0..2 * COMPILED_MAX + DIRECT_ARGUMENTS_MAX).map(|_| lua.globals()).collect::<Vec<_>>());
        let host = Rc::default();
        let natives = natives(&lua, &meter, &random, &host)?;
        let evaluate = lua.load(include_str!("sandbox.lua")).set_name("=library").call(natives)?;
        Ok(Self { compiled: BTreeMap::new(), evaluate, host, meter, random, lua })
    }

    /// Keeps the interpreter for the next script of this thread, unless it is large.
    fn release(self) {
        let is_small = || self.lua.used_memory() <= IDLE_BYTES_MAX;
        if is_small() || (self.lua.gc_collect().is_ok() && is_small()) {
            IDLE.set(Some(self));
        }
    }

    fn compiled(&mut self, script: &Script) -> Result<Function> {
        if let Some(function) = self.compiled.get(&script.digest) {
            return Ok(function.clone());
        }
        check_jumps(&script.code).map_err(|message| Error::SyntaxError { message, incomplete_input: false })?;
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.clear();
        }
        let function =
            self.lua.load(&script.code[..]).set_name(CHUNK_NAME).set_mode(ChunkMode::Text).into_function()?;
        self.compiled.insert(script.digest, function.clone());
        Ok(function)
    }

    /// Returns the reply, and whether the interpreter can be used again.
    fn evaluate(&mut self, input: &Input<'_>, host: Box<dyn Host>) -> Result<(Reply, bool)> {
        let extra_time = host.extra_time();
        let is_speculative = host.is_speculative();
        self.host.replace(Some(host));
        if !self.compiled.contains_key(&input.script.digest) {
            self.meter.start(&self.lua, input.budget);
            self.meter.charge(&self.lua, compile_steps(&input.script.code))?;
        }
        let script = self.compiled(input.script)?;
        let (lua, meter) = (&self.lua, &*self.meter);
        meter.start(lua, input.budget);
        meter.allow_time(extra_time);
        if is_speculative {
            meter.speculate();
        }
        self.random.reset(input.seed);
        let converter = Converter::new(lua, meter, false);
        let (keys, arguments) = (converter.strings(input.keys)?, converter.strings(input.arguments)?);
        let (entry, name) = match input.entry {
            Entry::Script => (Value::Nil, None),
            Entry::Registration => (Value::Boolean(true), None),
            Entry::Function(name) => (Value::String(lua.create_string(name)?), Some(name)),
        };

        // Setting the hook also resets its counter, so that earlier scripts do not affect when this one is stopped.
        let hook_meter = Rc::clone(&self.meter);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(HOOK_STEPS), move |lua, _| {
            hook_meter.charge(lua, HOOK_STEPS.into()).map(|()| VmState::Continue)
        })?;
        meter.enforce_memory(lua, true)?;
        let results = self.evaluate.call((script, keys, arguments, entry));
        meter.enforce_memory(lua, false)?;
        let (is_ok, result, line, is_resp3, is_clean): (bool, Value, Option<usize>, bool, bool) = results?;
        let reply = if is_ok {
            Converter::new(lua, meter, is_resp3).reply(&result, 0)?
        } else {
            let place = line.map(|line| format!(", on {CHUNK_NAME}:{line}.")).unwrap_or_default();
            let name = name.map_or_else(|| input.script.digest.to_string(), |name| name.escape_ascii().to_string());
            Reply::Error(format!("{} script: {name}{place}", error_text(lua, result)?))
        };
        Ok((reply, is_clean))
    }
}

fn run_command(call: &Call<'_>, host: &mut dyn Host, is_resp3: bool) -> Result<Value> {
    call.meter.charge(call.lua, COMMAND_STEPS)?;
    let added_before = host.added_bytes();
    let reply = command_words(call)?.map_or_else(|error| error, |words| host.run(&words));
    call.meter.allow_time(host.extra_time());
    call.meter.retain(call.lua, host.added_bytes() - added_before)?;
    if host.is_speculative() {
        call.meter.speculate();
    }
    Converter::new(call.lua, call.meter, is_resp3).value(&reply)
}

/// Returns the text of a value that a script has raised. It starts with an error code.
fn error_text(lua: &Lua, error: Value) -> Result<String> {
    let (code, text) = match error {
        Value::Table(table) => ("", table.raw_get("err")?),
        other => ("ERR ", other),
    };
    let Some(text) = lua.coerce_string(text)? else { return Ok("ERR unknown error".into()) };
    let text = text.as_bytes();
    Ok(format!("{code}{}", String::from_utf8_lossy(&text[..text.len().min(ERROR_BYTES_MAX)])))
}

/// Returns the functions and constants that `sandbox.lua` builds on.
fn natives(lua: &Lua, meter: &Rc<Meter>, random: &Rc<Random>, host: &Rc<HostSlot>) -> Result<Table> {
    let natives = lua.create_table()?;
    let version_parts = REDIS_VERSION.split('.').map(|part| part.parse::<u32>().expect("a version has numbers"));
    natives.set("version", REDIS_VERSION)?;
    natives.set("version_number", version_parts.fold(0, |number, part| number << 8 | part))?;
    let libraries: [(&str, &[(&'static str, Native)]); 7] = [
        ("redis", &library::REDIS),
        ("bit", &library::BIT),
        ("cjson", &json::FUNCTIONS),
        ("cmsgpack", &binary::CMSGPACK),
        ("struct", &binary::STRUCT),
        ("string", &pattern::FUNCTIONS),
        ("compiler", &library::COMPILER),
    ];
    for (library, functions) in libraries {
        let table = lua.create_table()?;
        for &(name, function) in functions {
            let meter = Rc::clone(meter);
            let run =
                move |lua: &Lua, (count, arguments)| Call { lua, meter: &meter, name, arguments, count }.run(function);
            table.set(name, lua.create_function(run)?)?;
        }
        natives.set(library, table)?;
    }
    natives.set("null", Value::NULL)?;
    natives.set("hook_steps", HOOK_STEPS)?;
    natives.set("direct_arguments_max", DIRECT_ARGUMENTS_MAX)?;

    let own = Rc::clone(meter);
    let host = Rc::clone(host);
    let run = move |lua: &Lua, (is_resp3, count, arguments)| {
        let mut host = host.borrow_mut();
        let host = host.as_deref_mut().expect("only an evaluation runs Lua code");
        Call { lua, meter: &own, name: "call", arguments, count }.run(|call| run_command(call, host, is_resp3))
    };
    natives.set("run_command", lua.create_function(run)?)?;

    let own = Rc::clone(meter);
    natives.set("charge", lua.create_function(move |lua, steps: f64| own.charge(lua, steps as u64))?)?;
    let own = Rc::clone(meter);
    let is_stopped = move |_: &Lua, is_out_of_memory: bool| {
        if is_out_of_memory {
            own.stop(Stop::Memory);
        }
        Ok(own.stopped().is_some())
    };
    natives.set("is_stopped", lua.create_function(is_stopped)?)?;
    natives.set("script_line", lua.create_function(|lua, ()| Ok(script_line(lua)))?)?;

    let state = Rc::clone(random);
    natives.set("random", lua.create_function(move |_, ()| Ok(state.next()))?)?;
    let state = Rc::clone(random);
    let seed_random = move |_: &Lua, seed: f64| {
        state.seed(seed);
        Ok(())
    };
    natives.set("seed_random", lua.create_function(seed_random)?)?;
    Ok(natives)
}

/// Returns the line that the script is executing. It is unknown after a tail call into the library, as in `return redis.call(…)`.
fn script_line(lua: &Lua) -> Option<usize> {
    let line = |frame: &mlua::debug::Debug<'_>| {
        frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK_NAME))
    };
    (0..FRAMES_MAX).find_map(|level| lua.inspect_stack(level, line)?)
}

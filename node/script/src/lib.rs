//! Lua scripts as Redis runs them: `EVAL` and its relatives.
//!
//! An interpreter runs one script at a time. It has no files and no network: a script reaches the cache only through
//! the callback that is passed to [`run`], or through a [`Suspendable`]. Scripts can't affect later ones, because
//! globals and libraries are read-only, as in Redis.
//!
//! | module | contents |
//! |---|---|
//! | `prelude.lua` | the table `redis`, and the sandbox |
//! | [`commands`] | `redis.call` |
//! | [`values`] | replies as Lua values, and back |
//! | [`json`], [`msgpack`], [`lua_struct`], [`bits`] | the libraries `cjson`, `cmsgpack`, `struct` and `bit` |
//! | [`patterns`] | `string.find` and its relatives |
//! | [`suspendable`] | scripts that wait for other nodes |
//! | [`unused_replies`] | the commands that such a script needn't wait for |
//! | [`limits`], [`clock`] | time and memory limits |

mod bits;
mod clock;
mod commands;
mod json;
mod limits;
mod lua_struct;
mod msgpack;
mod patterns;
mod suspendable;
#[cfg(test)]
mod tests;
mod unused_replies;
mod values;

use std::{cell::RefCell, rc::Rc, time::Duration};

use hashbrown::HashMap;
use mizuya_store::{
    commands::{Args, request::size_of_args},
    resp::{Protocol, Reply},
};
use mlua::{Function, Lua, LuaOptions, StdLib, Value};
use sha1::{Digest, Sha1};

pub use self::{
    commands::ReplyUse,
    limits::{Interrupt, InterruptRequest, Limits},
    suspendable::{ScriptProgress, Suspendable},
};
use self::{
    commands::{Commands, Execute},
    limits::Watch,
    values::Conversion,
};

/// Maximum number of idle interpreters per thread. Creating an interpreter takes as long as a hundred short scripts.
const MAX_IDLE: usize = 32;
/// Maximum bytes of compiled scripts and garbage in a thread's idle interpreters.
const MAX_KEPT_BYTES: usize = 4 << 20;
/// Maximum number of compiled scripts in an interpreter. Each takes a slot on a Lua stack.
const MAX_COMPILED: usize = 500;
/// An interpreter is discarded after a script that ran for longer than this, because the script may have filled Lua's
/// string table with collisions.
const MAX_KEPT_AFTER: Duration = Duration::from_millis(10);
/// Limits for compiling a script without running it.
const COMPILE_LIMITS: Limits =
    Limits { time: Duration::from_millis(100), overtime_until: Duration::ZERO, memory: MAX_KEPT_BYTES };
/// How often a script's source is copied when it is compiled: for Lua, and as the key of the result.
pub const SOURCE_COPIES: usize = 2;
const PRELUDE: &str = include_str!("prelude.lua");

/// Returns the SHA-1 by which `EVALSHA` calls a script.
pub fn sha(text: &[u8]) -> String {
    let mut name = String::with_capacity(40);
    let digits = Sha1::digest(text).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    name.extend(digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])));
    name
}

/// Makes the time of this thread's later scripts depend only on what they execute. For simulations.
pub fn simulate_time() {
    // An interpreter that has compiled a script before takes fewer steps.
    IDLE.with_borrow_mut(Vec::clear);
    clock::simulate();
}

/// One call of a script.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub text: &'a [u8],
    pub keys: &'a Args<'a>,
    pub args: &'a Args<'a>,
    pub limits: Limits,
    /// Seed for `math.random`.
    pub random: u64,
}

#[derive(Debug)]
pub struct Ran {
    /// The script's reply, which may be an error. `Err` means that a limit or the caller aborted the script.
    pub result: Result<Reply, Reply>,
    /// Estimated duration in nanoseconds.
    pub work: usize,
    /// The time on the wall clock since the script began or was last resumed.
    pub duration: Duration,
    /// The script was aborted for its memory limit.
    pub lacked_memory: bool,
}

impl Ran {
    fn failed(error: Reply) -> Self {
        Self { result: Err(error), work: 0, duration: Duration::ZERO, lacked_memory: false }
    }
}

thread_local! {
    #[expect(clippy::vec_box, reason = "each script takes one out and puts it back")]
    static IDLE: RefCell<Vec<Box<Interpreter>>> = const { RefCell::new(Vec::new()) };
}

/// Runs a script, whose commands `execute` executes. The script can catch an error reply, but an `Err` aborts it.
pub fn run(call: Call<'_>, interrupt: &Interrupt, mut execute: impl FnMut(&Args<'_>) -> Result<Reply, Reply>) -> Ran {
    with_interpreter(call.limits, |interpreter| {
        interpreter.watch.interrupt.replace(Some(interrupt.clone()));
        interpreter.run(call, &mut |args, _| execute(args))
    })
}

/// Compiles a script without running it.
///
/// # Errors
/// The reply for the client, if the script has a syntax error or takes too long to compile.
pub fn check(text: &[u8]) -> Result<(), Reply> {
    let compile = |interpreter: &mut Interpreter| Ok(interpreter.compile(text)?.err().unwrap_or(Reply::OK));
    with_interpreter(COMPILE_LIMITS, compile).result.and_then(Reply::into_result).map(drop)
}

fn with_interpreter(limits: Limits, run: impl FnOnce(&mut Interpreter) -> mlua::Result<Reply>) -> Ran {
    let mut interpreter = match Interpreter::take() {
        Ok(interpreter) => interpreter,
        Err(error) => return Ran::failed(error),
    };
    let ran = interpreter.within(limits, run);
    interpreter.put_back(&ran);
    ran
}

struct Interpreter {
    lua: Lua,
    /// Compiled scripts by their source.
    compiled: HashMap<Vec<u8>, Function>,
    compiled_bytes: usize,
    /// The prelude's function that compiles a script.
    prepare: Function,
    watch: Rc<Watch>,
    commands: Rc<Commands>,
    json: Rc<json::Options>,
}

impl Interpreter {
    /// Takes an idle interpreter from this thread's pool, or creates a new interpreter.
    fn take() -> Result<Box<Self>, Reply> {
        let interpreter = IDLE.with_borrow_mut(Vec::pop).map_or_else(|| Self::new().map(Box::new), Ok);
        interpreter.map_err(|error| Reply::error(format!("ERR no memory for scripts: {error}")))
    }

    /// Keeps the interpreter for later scripts of this thread, within the limits for idle ones.
    fn put_back(self: Box<Self>, ran: &Ran) {
        let bytes = |interpreter: &Self| interpreter.lua.used_memory() + interpreter.compiled_bytes;
        IDLE.with_borrow_mut(|idle| {
            if idle.len() < MAX_IDLE
                && bytes(&self) + idle.iter().map(|other| bytes(other)).sum::<usize>() <= MAX_KEPT_BYTES
                && self.compiled.len() < MAX_COMPILED
                && ran.work < MAX_KEPT_AFTER.as_nanos() as usize
            {
                idle.push(self);
            }
        });
    }

    /// Calls `run` under `limits`, and measures its CPU time.
    fn within(&mut self, limits: Limits, run: impl FnOnce(&mut Self) -> mlua::Result<Reply>) -> Ran {
        self.watch.begin(limits);
        let result = run(self);
        if matches!(result, Err(mlua::Error::MemoryError(_))) {
            self.watch.stop_for_memory();
        }
        let work = self.watch.elapsed().as_nanos() as usize;
        let duration = self.watch.wall_time();
        let result = match self.watch.end() {
            Some(reason) => Err(reason),
            None => result.map_err(|error| Reply::error(format!("ERR {}", first_line(&error.to_string())))),
        };
        Ran { result, work, duration, lacked_memory: self.watch.lacks_memory.take() }
    }

    /// Fails only if memory is exhausted.
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        let json = Rc::new(json::Options::default());
        let watch = json.watch.clone();
        let commands = Rc::new(Commands::new(Conversion::new(&lua, watch.clone())?));
        let host = lua.create_table()?;
        host.set("execute", commands.function(&lua, ReplyUse::Used)?)?;
        host.set("execute_unused", commands.function(&lua, ReplyUse::Unused)?)?;
        host.set("cjson", json::library(&lua, &json)?)?;
        host.set("cmsgpack", msgpack::library(&lua, &watch)?)?;
        host.set("struct", lua_struct::library(&lua, &watch)?)?;
        host.set("bit", bits::library(&lua)?)?;
        let timed = watch.clone();
        let sha1hex = move |_: &Lua, text: mlua::LuaString| timed.check().map(|()| sha(&text.as_bytes()));
        host.set("sha1hex", lua.create_function(sha1hex)?)?;
        let timed = watch.clone();
        host.set("check_time", lua.create_function(move |_, ()| timed.check())?)?;
        let timed = watch.clone();
        host.set("clock", lua.create_function(move |_, ()| Ok(timed.elapsed().as_secs_f64()))?)?;
        host.set("patterns", patterns::library(&lua, &watch)?)?;
        let over = watch.clone();
        host.set("is_over", lua.create_function(move |_, ()| Ok(over.is_over()))?)?;
        let full = watch.clone();
        host.set("stop_for_memory", lua.create_function(move |_, ()| Err::<(), _>(full.stop_for_memory()))?)?;
        let chosen = commands.clone();
        let set_protocol = move |_: &Lua, version: i64| {
            chosen.conversion.protocol.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
            Ok(())
        };
        host.set("set_protocol", lua.create_function(set_protocol)?)?;
        let prepare = lua.load(PRELUDE).set_name("=prelude").call((host, lua.globals()))?;
        watch.attach(&lua)?;
        Ok(Self { lua, compiled: HashMap::new(), compiled_bytes: 0, prepare, watch, commands, json })
    }

    fn run(&mut self, call: Call<'_>, execute: &mut Execute<'_>) -> mlua::Result<Reply> {
        let keys = self.commands.conversion.strings(&self.lua, call.keys)?;
        let args = self.commands.conversion.strings(&self.lua, call.args)?;
        self.commands.conversion.protocol.set(Protocol::Resp2);
        self.commands.argument_bytes.set(size_of_args(call.args));
        self.json.reset();
        let script = match self.compile(call.text)? {
            Ok(script) => script,
            Err(error) => return Ok(error),
        };
        let run = || self.watch.in_script(&self.lua, || script.call((keys, args, call.random as u32)));
        let result: Value = self.commands.serve(execute, run)?;
        self.commands.conversion.to_reply(&result)
    }

    /// Returns the script ready to run, or the reply for its syntax error. From here on the memory limit applies.
    fn compile(&mut self, text: &[u8]) -> mlua::Result<Result<Function, Reply>> {
        if let Some(known) = self.compiled.get(text) {
            self.watch.limit_memory(&self.lua);
            return Ok(Ok(known.clone()));
        }
        let marked = unused_replies::mark(source(text)).map(|marked| self.lua.create_string(marked)).transpose()?;
        let source = self.lua.create_string(source(text))?;
        self.watch.limit_memory(&self.lua);
        let (script, error): (Option<Function>, Option<mlua::LuaString>) =
            self.watch.in_script(&self.lua, || self.prepare.call((source, marked, sha(text))))?;
        let Some(script) = script else {
            let error = error.map_or_default(|error| error.to_string_lossy());
            return Ok(Err(Reply::error(format!("ERR Error compiling script (new function): {}", first_line(&error)))));
        };
        self.compiled_bytes += text.len();
        self.compiled.insert(text.to_vec(), script.clone());
        Ok(Ok(script))
    }
}

/// Strips a shebang line such as `#!lua flags=no-writes`, which the caller has checked. Line numbers are preserved.
fn source(text: &[u8]) -> &[u8] {
    if !text.starts_with(b"#!") {
        return text;
    }
    let end = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
    &text[end..]
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

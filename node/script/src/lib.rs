//! Lua scripts as Redis runs them: `EVAL` and its relatives.
//!
//! Each thread has an interpreter, which runs one script at a time. It has no files, no clock and no network: whatever a script wants of the cache goes
//! through the function that the caller gives to [`run`]. Scripts can't change what later ones see: globals and libraries are
//! read-only, as in Redis.
//!
//! | module | what is there |
//! |---|---|
//! | `prelude.lua` | the table `redis`, and what keeps scripts apart |
//! | [`values`] | replies as Lua values, and back |
//! | [`json`], [`msgpack`], [`layout`], [`bits`] | the libraries `cjson`, `cmsgpack`, `struct` and `bit` |
//! | [`patterns`] | `string.find` and its relatives |
//! | [`limits`] | what ends a script that takes too long or too much |

mod bits;
mod json;
mod layout;
mod limits;
mod msgpack;
mod patterns;
#[cfg(test)]
mod tests;
mod values;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use hashbrown::{HashMap, hash_map::EntryRef};
use mizuya_store::{
    commands::Args,
    resp::{Protocol, Reply},
};
use mlua::{Function, Lua, LuaOptions, MultiValue, StdLib, Table, Value};
use sha1::{Digest, Sha1};
use smallvec::SmallVec;

pub use self::limits::{Limits, Timer};
use self::{limits::Watch, values::Conversion};

/// An interpreter that has more bytes of compiled scripts and garbage after a script is replaced by a new one.
const MAX_KEPT_BYTES: usize = 4 << 20;
/// The same for the number of scripts, each of which takes a place on a stack of Lua.
const MAX_COMPILED: usize = 500;
const PRELUDE: &str = include_str!("prelude.lua");

/// The name by which `EVALSHA` calls a script.
pub fn sha(text: &[u8]) -> String {
    Sha1::digest(text)
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// One call of a script.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub text: &'a [u8],
    pub keys: &'a Args<'a>,
    pub args: &'a Args<'a>,
    pub limits: Limits,
    /// For `math.random`.
    pub random: u64,
}

#[derive(Debug)]
pub struct Ran {
    /// What the script returned, which may be an error. `Err`: it was stopped, by a limit or by the caller.
    pub result: Result<Reply, Reply>,
    /// About how many nanoseconds it took.
    pub work: usize,
}

thread_local! {
    static INTERPRETER: RefCell<Option<Box<Interpreter>>> = const { RefCell::new(None) };
}

/// Runs a script. `execute` carries out its commands. The script can catch an error that is a reply, but an `Err` stops it.
pub fn run(call: Call<'_>, mut execute: impl FnMut(&Args<'_>) -> Result<Reply, Reply>) -> Ran {
    let mut interpreter = match INTERPRETER.take().map_or_else(|| Interpreter::new().map(Box::new), Ok) {
        Ok(interpreter) => interpreter,
        Err(error) => return Ran { result: Err(Reply::error(format!("ERR no memory for scripts: {error}"))), work: 0 },
    };
    let result = interpreter.run(call, &mut execute);
    let work = interpreter.watch.elapsed().as_nanos() as usize;
    let result = match interpreter.watch.end() {
        Some(reason) => Err(reason),
        None => result.map_err(|error| Reply::error(format!("ERR {}", first_line(&error.to_string())))),
    };
    if interpreter.lua.used_memory() + interpreter.compiled_bytes <= MAX_KEPT_BYTES
        && interpreter.compiled.len() < MAX_COMPILED
    {
        INTERPRETER.set(Some(interpreter));
    }
    Ran { result, work }
}

struct Interpreter {
    lua: Lua,
    /// By their texts.
    compiled: HashMap<Vec<u8>, Function>,
    compiled_bytes: usize,
    /// The function of the prelude that wraps a compiled script.
    prepare: Function,
    watch: Rc<Watch>,
    protocol: Rc<Cell<Protocol>>,
}

impl Interpreter {
    /// Fails only without memory.
    fn new() -> mlua::Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        let watch = Rc::new(Watch::default());
        let protocol = Rc::new(Cell::new(Protocol::Resp2));
        let host = lua.create_table()?;
        host.set("cjson", json::library(&lua, &watch)?)?;
        host.set("cmsgpack", msgpack::library(&lua, &watch)?)?;
        host.set("struct", layout::library(&lua, &watch)?)?;
        host.set("bit", bits::library(&lua)?)?;
        host.set("sha1hex", lua.create_function(|_, text: mlua::LuaString| Ok(sha(&text.as_bytes())))?)?;
        host.set("patterns", patterns::library(&lua, &watch)?)?;
        let over = watch.clone();
        host.set("is_over", lua.create_function(move |_, ()| Ok(over.is_over()))?)?;
        let chosen = protocol.clone();
        let set_protocol = move |_: &Lua, version: i64| {
            chosen.set(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
            Ok(())
        };
        host.set("set_protocol", lua.create_function(set_protocol)?)?;
        let prepare = lua.load(PRELUDE).set_name("=prelude").call((host, lua.globals()))?;
        watch.attach(&lua)?;
        Ok(Self { lua, compiled: HashMap::new(), compiled_bytes: 0, prepare, watch, protocol })
    }

    fn run(
        &mut self,
        call: Call<'_>,
        execute: &mut dyn FnMut(&Args<'_>) -> Result<Reply, Reply>,
    ) -> mlua::Result<Reply> {
        let keys = self.list(call.keys)?;
        let args = self.list(call.args)?;
        self.protocol.set(Protocol::Resp2);
        self.watch.begin(&self.lua, call.limits);
        let script = match self.compiled.entry_ref(call.text) {
            EntryRef::Occupied(known) => known.into_mut(),
            EntryRef::Vacant(place) => {
                let function = match self.watch.in_script(&self.lua, || compile(&self.lua, call.text)) {
                    Ok(function) => function,
                    Err(error) => return Ok(error),
                };
                self.compiled_bytes += call.text.len();
                place.insert(self.prepare.call((function, sha(call.text)))?)
            }
        };
        let conversion = Conversion { protocol: self.protocol.clone() };
        self.lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args: MultiValue| {
                self.watch.check()?;
                let Some(args) = values::arguments(&args) else {
                    return conversion
                        .to_lua(lua, &Reply::error("ERR Lua redis lib command arguments must be strings or integers"));
                };
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(AsRef::as_ref).collect();
                // A few long arguments can be named thousands of times.
                self.watch.check_output(args.iter().map(|arg| arg.len()).sum::<usize>() / 2)?;
                let reply = self.watch.in_command(|| execute(&args)).map_err(|reason| self.watch.stop(reason))?;
                self.watch.check_output(reply.size_hint())?;
                self.watch.in_host(lua, || conversion.to_lua(lua, &reply))
            })?;
            let result: Value =
                self.watch.in_script(&self.lua, || script.call((execute, keys, args, call.random as u32)))?;
            values::to_reply(&result, &self.watch)
        })
    }

    fn list(&self, items: &Args<'_>) -> mlua::Result<Table> {
        self.lua.create_sequence_from(items.iter().map(mlua::LuaString::wrap))
    }
}

fn compile(lua: &Lua, text: &[u8]) -> Result<Function, Reply> {
    let chunk = lua.load(source(text)).set_name("=user_script").set_mode(mlua::chunk::ChunkMode::Text);
    chunk.into_function().map_err(|error| compile_error(&error))
}

/// Newer versions of Redis let the first line say how a script is meant. All of it is allowed here.
fn source(text: &[u8]) -> &[u8] {
    if !text.starts_with(b"#!lua") {
        return text;
    }
    let end = text.iter().position(|byte| *byte == b'\n').unwrap_or(text.len());
    &text[end..]
}

/// Whether a script can be compiled; otherwise the error for its client.
pub fn check(text: &[u8]) -> Result<(), Reply> {
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::new()).map_err(|error| compile_error(&error))?;
    let _ = lua.set_memory_limit(MAX_KEPT_BYTES);
    compile(&lua, text).map(drop)
}

fn compile_error(error: &mlua::Error) -> Reply {
    let text = match error {
        mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    };
    Reply::error(format!("ERR Error compiling script (new function): {}", first_line(&text)))
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

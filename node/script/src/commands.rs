//! Connects `redis.call` to the function that executes the commands of the current run.
//!
//! With the safe interface of `mlua`, each run would create a Lua function, and each argument a reference: together
//! that costs more than the commands themselves. So an interpreter has one function for all runs, which reads its
//! arguments in place. The C functions used here neither allocate nor raise errors. `mlua` still creates all values,
//! raises errors and catches panics.

#![allow(unsafe_code)] // reads Lua's stack, and lends a borrowed closure to a Lua function that outlives it

use std::{cell::Cell, ffi::c_int, ptr::NonNull, rc::Rc};

use mizuya_store::{
    commands::{Args, request::size_of_args},
    resp::Reply,
};
use mlua::{FromLuaMulti, Function, Lua, MultiValue, Value, ffi, state::RawLua};
use smallvec::SmallVec;

use crate::values::{Conversion, Digits, write_number};

/// Minimum bytes per item of a command's reply during conversion to Lua, in addition to the item's text.
const ITEM_BYTES: usize = 24;

/// Whether a script can see the reply to a command. It always sees an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyUse {
    Used,
    Unused,
}

/// Returns the reply for the script, or the reason why the script must stop.
pub(crate) type Execute<'a> = dyn FnMut(&Args<'_>, ReplyUse) -> Result<Reply, Reply> + 'a;

pub(crate) struct Commands {
    pub(crate) conversion: Conversion,
    /// The bytes of the current run's `ARGV`, which a command may take whatever the limit of the script's heap.
    pub(crate) argument_bytes: Cell<usize>,
    /// Set only within [`Self::serve`], and taken out while it is called.
    execute: Cell<Option<NonNull<Execute<'static>>>>,
}

impl Commands {
    pub(crate) fn new(conversion: Conversion) -> Self {
        Self { conversion, argument_bytes: Cell::new(0), execute: Cell::new(None) }
    }

    /// Creates the Lua function that executes a command. It returns the reply, and whether that is an error.
    pub(crate) fn function(self: &Rc<Self>, lua: &Lua, reply_use: ReplyUse) -> mlua::Result<Function> {
        let commands = self.clone();
        lua.create_function(move |lua, arguments: StackArguments| commands.call(lua, arguments, reply_use))
    }

    /// Calls `run`, and routes each `redis.call` to `execute` until `run` returns or panics.
    pub(crate) fn serve<T>(&self, execute: &mut Execute<'_>, run: impl FnOnce() -> T) -> T {
        struct Loan<'a>(&'a Commands);
        impl Drop for Loan<'_> {
            fn drop(&mut self) {
                self.0.execute.set(None);
            }
        }
        let _loan = Loan(self);
        // SAFETY: only the lifetime changes, and `Loan` removes the pointer before the borrow ends.
        let execute =
            unsafe { std::mem::transmute::<NonNull<Execute<'_>>, NonNull<Execute<'static>>>(NonNull::from(execute)) };
        self.execute.set(Some(execute));
        run()
    }

    fn call(&self, lua: &Lua, arguments: StackArguments, reply_use: ReplyUse) -> mlua::Result<(Value, bool)> {
        let watch = &self.conversion.watch;
        watch.check()?;
        let mut digits = Digits::new();
        let mut args = SmallVec::new();
        let reply = if arguments.read(&mut digits, &mut args) {
            // A script can pass the same long string thousands of times.
            watch.check_output(size_of_args(&args).saturating_sub(self.argument_bytes.get()) / 2)?;
            self.execute(&args, reply_use).map_err(|reason| watch.stop(reason))?
        } else {
            Reply::error("ERR Lua redis lib command arguments must be strings or integers")
        };
        drop(args);
        arguments.pop();
        watch.check_output(reply.size_hint() + reply.item_count() * ITEM_BYTES)?;
        let value = watch.in_host(lua, || self.conversion.to_lua(lua, &reply))?;
        Ok((value, reply.is_error()))
    }

    fn execute(&self, args: &Args<'_>, reply_use: ReplyUse) -> Result<Reply, Reply> {
        let mut execute = self.execute.take().ok_or_else(|| Reply::error("ERR no script is running"))?;
        // SAFETY: `serve` still borrows the closure, and no other call can have it while the cell is empty.
        let result = unsafe { execute.as_mut() }(args, reply_use);
        self.execute.set(Some(execute));
        result
    }
}

/// The arguments of a Rust function that Lua has called. Valid until that function returns, so only
/// [`Commands::function`] names this type.
struct StackArguments {
    state: *mut ffi::lua_State,
    /// Positions on the stack.
    positions: std::ops::Range<c_int>,
}

impl FromLuaMulti for StackArguments {
    fn from_lua_multi(_: MultiValue, _: &Lua) -> mlua::Result<Self> {
        Err(mlua::Error::runtime("the arguments of a command must be on the stack"))
    }

    unsafe fn from_stack_args(count: c_int, _: usize, _: Option<&str>, lua: &RawLua) -> mlua::Result<Self> {
        let state = lua.state();
        // SAFETY: `mlua` passes the calling coroutine, with `count` arguments on top of its stack.
        let end = unsafe { ffi::lua_gettop(state) } + 1;
        Ok(Self { state, positions: end - count..end })
    }
}

impl StackArguments {
    /// Removes the arguments from the stack. Lua gives a function 8,000 slots, and the arguments from `unpack` can fill
    /// them all, so that `mlua` would find none for the reply.
    fn pop(self) {
        // SAFETY: the stack only shrinks, to its height without the arguments. No slice of them outlives `self`.
        unsafe { ffi::lua_settop(self.state, self.positions.start - 1) }
    }

    /// Appends the text of each argument to `args`. Returns false if an argument is neither a string nor a number.
    fn read<'a>(&'a self, digits: &'a mut Digits, args: &mut SmallVec<&'a [u8], 8>) -> bool {
        let mut numbers = SmallVec::<_, 8>::new();
        for position in self.positions.clone() {
            // SAFETY: the position holds an argument. `lua_tolstring` gets only strings, so it converts nothing. The
            // stack keeps a string from being collected, and Lua never moves or changes it.
            unsafe {
                match ffi::lua_type(self.state, position) {
                    ffi::LUA_TSTRING => {
                        let mut length = 0;
                        let start = ffi::lua_tolstring(self.state, position, &raw mut length);
                        args.push(std::slice::from_raw_parts(start.cast(), length));
                    }
                    ffi::LUA_TNUMBER => {
                        let start = digits.len();
                        write_number(ffi::lua_tonumber(self.state, position), digits);
                        numbers.push((args.len(), start..digits.len()));
                        args.push(&[]);
                    }
                    _ => return false,
                }
            }
        }
        for (at, range) in numbers {
            args[at] = &digits[range];
        }
        true
    }
}

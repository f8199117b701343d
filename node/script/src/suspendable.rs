//! A script that waits for the replies to its commands without an OS thread.
//!
//! Lua 5.1 can't yield inside `pcall`, a metamethod or an iterator. So the whole interpreter runs on a stack of its own
//! (a stackful coroutine), which is suspended at each command, and after each millisecond of computing.

#![allow(unsafe_code)] // a suspended stack moves between threads with its task, which no safe type can express

use std::{cell::RefCell, time::Duration};

use bytes::Bytes;
use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};
use mizuya_store::{
    commands::{Args, borrow_args, copy_args, request::Script},
    entries::MIN_ADOPTED_VALUE,
    resp::Reply,
};

use crate::{Call, Interpreter, Limits, MAX_IDLE, Ran, ReplyUse};

/// Address space for the deepest nesting that Lua and the libraries allow. Only the pages in use take memory.
const STACK_BYTES: usize = 4 << 20;

thread_local! {
    /// Stacks for reuse, because mapping a stack takes three system calls.
    static IDLE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// Why a script has suspended or ended.
#[derive(Debug)]
pub enum ScriptProgress {
    /// The script waits for the reply to this command.
    Command(Vec<Bytes>, ReplyUse),
    /// The script has used up its time slice. Any `Ok` resumes it.
    Paused,
    Ended(Ran),
}

/// A reply for the script, or the reason why it must stop.
type Input = Result<Reply, Reply>;
/// The progress, the bytes that the script has allocated, and its CPU time.
type Output = (ScriptProgress, usize, Duration);

/// One run of a script. Dropping it stops the script.
pub struct Suspendable {
    /// `None` once the script has ended.
    coroutine: Option<Coroutine<Input, Output, (Box<Interpreter>, Ran)>>,
    memory: usize,
    work: usize,
}

// SAFETY: the coroutine's stack holds its own interpreter, with every `Rc` that points into it, and owned copies of the
// arguments. None of it is bound to a thread: `mlua` and Lua keep their state in the interpreter, and the thread-local
// pools are used outside of the coroutine only.
unsafe impl Send for Suspendable {}

/// Copies the arguments of a command, but shares a long one that the script has got from its client.
fn share_or_copy(args: &Args<'_>, of_script: &[Bytes]) -> Vec<Bytes> {
    let is_long = |arg: &[u8]| arg.len() >= MIN_ADOPTED_VALUE;
    if !args.iter().any(|arg| is_long(arg)) {
        return copy_args(args);
    }
    let shared = |arg: &[u8]| is_long(arg).then(|| of_script.iter().find(|own| *own == arg).cloned()).flatten();
    args.iter().map(|arg| shared(arg).unwrap_or_else(|| Bytes::copy_from_slice(arg))).collect()
}

impl Suspendable {
    /// Prepares a run, which the first [`Self::resume`] starts. `random` seeds `math.random`.
    ///
    /// # Errors
    /// The reply for the client, if there is no memory for an interpreter or a stack.
    pub fn new(script: Script, limits: Limits, random: u64) -> Result<Self, Reply> {
        let mut interpreter = Interpreter::take()?;
        let stack = IDLE_STACKS.with_borrow_mut(Vec::pop).map_or_else(|| DefaultStack::new(STACK_BYTES), Ok);
        let stack = stack.map_err(|error| Reply::error(format!("ERR no memory for scripts: {error}")))?;
        let coroutine = Coroutine::with_stack(stack, move |yielder: &Yielder<Input, Output>, _| {
            let watch = interpreter.watch.clone();
            let lua = interpreter.lua.clone();
            let yielder = std::ptr::from_ref(yielder);
            let timed = watch.clone();
            // SAFETY: the yielder lives as long as this function runs, and both copies of the closure are dropped
            // before it returns.
            let suspend = move |progress| {
                unsafe { &*yielder }.suspend((progress, timed.allocated(lua.used_memory()), timed.used_before.get()))
            };
            let pause = suspend.clone();
            watch.pause.replace(Some(Box::new(move || pause(ScriptProgress::Paused).map(drop))));
            let keys = borrow_args(&script.keys);
            let args = borrow_args(&script.args);
            let call = Call { text: &script.source, keys: &keys, args: &args, limits, random };
            let ran = interpreter.within(limits, |interpreter| {
                interpreter.run(call, &mut |args, reply_use| {
                    watch.suspended(|| suspend(ScriptProgress::Command(share_or_copy(args, &script.args), reply_use)))
                })
            });
            watch.pause.take();
            (interpreter, ran)
        });
        Ok(Self { coroutine: Some(coroutine), memory: 0, work: 0 })
    }

    /// Continues with the reply to the script's command, or stops it with an `Err`. The first call's input is ignored.
    pub fn resume(&mut self, input: Result<Reply, Reply>) -> ScriptProgress {
        let Some(mut coroutine) = self.coroutine.take() else {
            return ScriptProgress::Ended(Ran::failed(Reply::error("ERR the script has ended")));
        };
        match coroutine.resume(input) {
            CoroutineResult::Yield((progress, memory, time)) => {
                self.work = time.as_nanos() as usize;
                self.coroutine = Some(coroutine);
                self.memory = memory;
                progress
            }
            CoroutineResult::Return((interpreter, ran)) => {
                interpreter.put_back(&ran);
                IDLE_STACKS.with_borrow_mut(|idle| {
                    if idle.len() < MAX_IDLE {
                        idle.push(coroutine.into_stack());
                    }
                });
                self.memory = 0;
                self.work = ran.work;
                ScriptProgress::Ended(ran)
            }
        }
    }

    /// Returns the estimated nanoseconds that the script has computed.
    pub fn work(&self) -> usize {
        self.work
    }

    /// Bytes that the script had allocated when it was suspended.
    pub fn memory(&self) -> usize {
        self.memory
    }
}

impl Drop for Suspendable {
    /// Lets Lua unwind its own frames. Dropping a suspended coroutine would unwind through C code.
    fn drop(&mut self) {
        while self.coroutine.as_ref().is_some_and(Coroutine::started) {
            self.resume(Err(Reply::error("ERR the script was stopped")));
        }
    }
}

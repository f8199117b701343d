//! Aborts scripts that take too much time or memory, with a time check every few instructions and a memory limit.
//!
//! Lua's hook counts only instructions. Everything else that can take long calls [`Watch::check`] or
//! [`Watch::count_value`] itself: the compiler, pattern matching, resuming a coroutine, and creating strings, which is
//! slow if they collide in Lua's string table.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use mizuya_store::resp::{Declined, Reply};
use mlua::{HookTriggers, Lua, VmState};

use crate::clock::{self, cpu_time};

/// Instructions between two checks. Few, because one instruction can take milliseconds: `a < b` compares strings of any
/// length.
const CHECK_EVERY: u32 = 16;
/// Up to this duration, wall time substitutes for CPU time, which takes a system call to read. A script that can pause
/// does so after this time.
const SHORT: Duration = Duration::from_millis(1);
/// Number of values that the Rust libraries create or encode between two checks.
const VALUES_PER_CHECK: u32 = 16;

/// The limits for one run of a script.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    /// CPU time, so that a short script doesn't fail when its container waits for its CPU quota.
    pub time: Duration,
    /// A script that has used its CPU time may continue until this much time has passed on the wall clock.
    pub overtime_until: Duration,
    /// Maximum bytes of the script's values, besides its arguments. Its result has the same limit.
    pub memory: usize,
}

impl Limits {
    /// Clamps `memory` to between 4 and 64 MiB.
    pub fn new(time: Duration, memory: usize) -> Self {
        Self { time, overtime_until: Duration::ZERO, memory: memory.clamp(4 << 20, 64 << 20) }
    }
}

/// Aborts scripts that hold a lock which urgent work needs. Under a CPU limit, their CPU time may stretch over seconds.
///
/// While a request is active, a script is aborted with [`Declined::NotNow`] once its CPU time limit has passed on the
/// wall clock. A script that has used less than a tenth of that time is exempt: it is short, and was only descheduled.
#[derive(Clone, Debug, Default)]
pub struct Interrupt(Arc<AtomicUsize>);

impl Interrupt {
    /// Requests an interrupt, which stays active until the returned guard is dropped.
    #[must_use]
    pub fn request(&self) -> InterruptRequest<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        InterruptRequest(self)
    }

    fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed) > 0
    }
}

/// See [`Interrupt::request`].
pub struct InterruptRequest<'a>(&'a Interrupt);

impl Drop for InterruptRequest<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Suspends a script so that other tasks of its thread can run. Fails with the reason if the script must not continue.
pub(crate) type Pause = Box<dyn Fn() -> Result<(), Reply>>;

/// Enforces the time and memory limits of the script that an interpreter is running.
#[derive(Default)]
pub(crate) struct Watch {
    limits: Cell<Limits>,
    /// Memory limit of the whole interpreter.
    max_memory: Cell<usize>,
    /// The thread's CPU time when the script began or was resumed. `None` until the script has run for [`SHORT`].
    cpu_before: Cell<Option<Duration>>,
    /// When the script began or was resumed.
    started: Cell<Option<Duration>>,
    /// CPU time before the script was last suspended.
    pub(crate) used_before: Cell<Duration>,
    /// Before this time, `check` returns early without reading the CPU clock.
    next_check: Cell<Option<Duration>>,
    /// Why the script is being aborted, even if it catches the error.
    stopped: RefCell<Option<Reply>>,
    /// It is aborted for its memory limit.
    pub(crate) lacks_memory: Cell<bool>,
    values: Cell<u32>,
    /// `None` if the script can't be suspended, and so blocks its thread until it ends.
    pub(crate) pause: RefCell<Option<Pause>>,
    pub(crate) interrupt: RefCell<Option<Interrupt>>,
}

impl Watch {
    pub(crate) fn attach(self: &Rc<Self>, lua: &Lua) -> mlua::Result<()> {
        let watch = self.clone();
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(CHECK_EVERY), move |_, _| {
            watch.check().map(|()| VmState::Continue)
        })
    }

    /// Fails once the time limit is reached. All long-running code calls this periodically.
    pub(crate) fn check(&self) -> mlua::Result<()> {
        if self.is_over() {
            return Err(ended());
        }
        if self.next_check.get().is_none_or(|next| clock::now() < next) {
            return Ok(());
        }
        let Limits { time, overtime_until, .. } = self.limits.get();
        let used = self.elapsed();
        let wall = self.wall_time();
        if used > time && wall >= overtime_until {
            let limit = time.max(overtime_until).as_millis();
            return Err(self.stop(Reply::error(format!("ERR the script took longer than {limit} ms and was aborted"))));
        }
        if let Some(pause) = &*self.pause.borrow() {
            return self.suspended(pause).map_err(|reason| self.stop(reason));
        }
        if used >= time / 10 && wall >= time && self.interrupt.borrow().as_ref().is_some_and(Interrupt::is_requested) {
            return Err(self.stop(Declined::NotNow.reply()));
        }
        self.next_check.set(Some(clock::now() + SHORT));
        Ok(())
    }

    /// Checks the limits for each value that is written to a text or reply of `bytes` so far. The output can be much
    /// larger than Lua's memory, if a table contains another table many times.
    pub(crate) fn check_output(&self, bytes: usize) -> mlua::Result<()> {
        let most = self.limits.get().memory;
        if bytes > most {
            self.lacks_memory.set(true);
            return Err(self.stop(Reply::error(format!("ERR the result is longer than {} MiB", most >> 20))));
        }
        self.count_value()
    }

    /// Checks the time after every few calls. To be called for each value that is created or encoded.
    pub(crate) fn count_value(&self) -> mlua::Result<()> {
        let values = self.values.get().wrapping_add(1);
        self.values.set(values);
        if values.is_multiple_of(VALUES_PER_CHECK) { self.check() } else { Ok(()) }
    }

    /// Marks the script as aborted, and returns the Lua error to raise. The first reason wins.
    pub(crate) fn stop(&self, reason: Reply) -> mlua::Error {
        self.stopped.borrow_mut().get_or_insert(reason);
        ended()
    }

    pub(crate) fn stop_for_memory(&self) -> mlua::Error {
        self.lacks_memory.set(true);
        self.stop(Reply::error("ERR not enough memory for the script"))
    }

    /// Whether the script has been aborted.
    pub(crate) fn is_over(&self) -> bool {
        self.stopped.borrow().is_some()
    }

    /// Returns the time since the script began or was resumed.
    pub(crate) fn wall_time(&self) -> Duration {
        self.started.get().map_or(Duration::ZERO, |started| clock::now().saturating_sub(started))
    }

    /// Returns the script's CPU time so far. Wall time stands in for the first millisecond after a start or resume.
    pub(crate) fn elapsed(&self) -> Duration {
        let wall = self.wall_time();
        if wall < SHORT {
            return self.used_before.get() + wall;
        }
        let now = cpu_time();
        let before = self.cpu_before.get().unwrap_or(now.saturating_sub(SHORT));
        self.cpu_before.set(Some(before));
        self.used_before.get() + now.saturating_sub(before)
    }

    pub(crate) fn begin(&self, limits: Limits) {
        self.limits.set(limits);
        self.used_before.set(Duration::ZERO);
        self.cpu_before.set(None);
        self.start_clock();
    }

    fn start_clock(&self) {
        let now = clock::now();
        self.started.set(Some(now));
        self.next_check.set(Some(now + SHORT));
    }

    /// Runs `wait` without counting its duration toward the time limit. Afterwards the script may be on another thread.
    pub(crate) fn suspended<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.used_before.set(self.elapsed());
        let result = wait();
        self.cpu_before.set(Some(cpu_time()));
        self.start_clock();
        if self.used_before.get() > self.limits.get().time {
            // Otherwise a script that suspends often would never reach its next check.
            self.next_check.set(self.started.get());
        }
        result
    }

    /// Returns the bytes that the script has allocated, given the interpreter's total `used` bytes.
    pub(crate) fn allocated(&self, used: usize) -> usize {
        (used + self.limits.get().memory).saturating_sub(self.max_memory.get())
    }

    /// Sets the memory limit relative to what is in use now: the arguments, and garbage of earlier scripts.
    pub(crate) fn limit_memory(&self, lua: &Lua) {
        self.max_memory.set(lua.used_memory() + self.limits.get().memory);
    }

    /// Runs the script's own code. Only that code has a memory limit, because with a limit `mlua` guards each host
    /// call, which takes longer than the call itself.
    pub(crate) fn in_script<T>(&self, lua: &Lua, run: impl FnOnce() -> T) -> T {
        let _ = lua.set_memory_limit(self.max_memory.get());
        let result = run();
        let _ = lua.set_memory_limit(0);
        result
    }

    /// Runs host code that the script has called, and checks the memory afterwards.
    pub(crate) fn in_host<T>(&self, lua: &Lua, run: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
        let _ = lua.set_memory_limit(0);
        let result = run();
        let _ = lua.set_memory_limit(self.max_memory.get());
        if lua.used_memory() > self.max_memory.get() {
            return Err(self.stop_for_memory());
        }
        result
    }

    /// Ends the run, and resets the watch for the next run. Returns why the script was aborted, if it was.
    pub(crate) fn end(&self) -> Option<Reply> {
        self.started.set(None);
        self.next_check.set(None);
        self.interrupt.take();
        self.stopped.take()
    }
}

fn ended() -> mlua::Error {
    mlua::Error::runtime("the script was aborted")
}

//! Wakes the tasks that run waiting slow commands (rule M6, slow lane). Each connection thread has one.

use std::{
    sync::Arc,
    thread::{self, ThreadId},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct SlowLaneTasks(Mutex<Vec<(ThreadId, Arc<Notify>)>>);

impl SlowLaneTasks {
    /// Registers the task of the calling thread, and returns its signal.
    pub(super) fn register(&self) -> Arc<Notify> {
        let signal = Arc::<Notify>::default();
        self.0.lock().push((thread::current().id(), signal.clone()));
        signal
    }

    /// Wakes the task of the calling thread, which runs after that thread's ready connections. A thread without such a
    /// task, like that of the heartbeats, leaves the work to the first.
    pub(super) fn wake(&self) {
        let own = thread::current().id();
        let tasks = self.0.lock();
        if let Some((_, signal)) = tasks.iter().find(|(thread, _)| *thread == own).or(tasks.first()) {
            signal.notify_one();
        }
    }
}

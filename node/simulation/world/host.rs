//! What a process gives to its sessions: a clock that the simulation sets, and a place for their effects.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use mizuya_cluster::{Node, effects::Effects};
use mizuya_session::{Host, LateReply};
use mizuya_store::clock::Clock;

#[derive(Default)]
pub(crate) struct SimulatedHost(Mutex<HostState>);

#[derive(Default)]
struct HostState {
    clock: Clock,
    /// The same during a call, because how often a script yields depends on the real clock.
    random: u64,
    effects: Vec<Effects>,
    /// By connection.
    signals: Vec<(u64, LateReply)>,
}

impl SimulatedHost {
    /// Call this before code of the sessions runs.
    pub(crate) fn set(&self, clock: Clock, random: u64) {
        let mut state = self.state();
        state.clock = clock;
        state.random = random;
    }

    /// Takes the effects, and the signals by connection.
    pub(crate) fn take(&self) -> (Vec<Effects>, Vec<(u64, LateReply)>) {
        let mut state = self.state();
        // The port finds its connections in hash tables, whose order no seed decides.
        state.signals.sort_by_key(|(connection, _)| *connection);
        (std::mem::take(&mut state.effects), std::mem::take(&mut state.signals))
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.0.lock().unwrap()
    }
}

impl Host for SimulatedHost {
    fn clock(&self) -> Clock {
        self.state().clock
    }

    fn stopwatch(&self) -> Duration {
        Duration::from_millis(self.clock().now.0)
    }

    fn random(&self) -> u64 {
        self.state().random
    }

    fn process_id(&self) -> u32 {
        1
    }

    fn apply(&self, _: &Node, effects: Effects) {
        self.state().effects.push(effects);
    }

    fn signal(&self, connection: u64, signal: LateReply) {
        self.state().signals.push((connection, signal));
    }
}

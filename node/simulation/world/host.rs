//! What a process gives to its sessions: a clock that the simulation sets, and a place for their effects.

use std::{
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use mizuya_cluster::{Node, effects::Effects};
use mizuya_session::{Host, LateReply};
use mizuya_store::clock::Clock;
use rand::{RngExt, SeedableRng, rngs::StdRng};

pub(crate) struct SimulatedHost(Mutex<HostState>);

pub(crate) struct HostState {
    pub(crate) clock: Clock,
    /// Separate from the world's, so that sessions don't change the faults of a seed.
    rng: StdRng,
    pub(crate) effects: Vec<Effects>,
    /// By connection.
    pub(crate) signals: Vec<(u64, LateReply)>,
}

impl SimulatedHost {
    pub(crate) fn new(clock: Clock, seed: u64) -> Self {
        Self(Mutex::new(HostState {
            clock,
            rng: StdRng::seed_from_u64(seed),
            effects: Vec::new(),
            signals: Vec::new(),
        }))
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, HostState> {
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
        self.state().rng.random()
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

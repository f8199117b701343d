//! Random layouts and events, one event at a time. A missing key needs a reason: see [`Excuse`].

use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

use super::cache::{Cache, Layout, REPAIR_AFTER, RESTORE_TIMEOUT, SESSION};
use crate::{histories::play_suite, invariants::no_needless_loss::TOO_LATE};

/// Partitions differ in size, so eviction may begin at this percentage of the capacity.
const FULL: usize = 80;

/// What an event may lose.
#[derive(Clone, Copy, Debug)]
enum Excuse {
    None,
    /// Ordinary entries may be evicted, down to this many keys (rule U1, spare copies).
    Repair {
        fit: usize,
    },
    /// Any entries may be evicted, down to this many keys (rule U5, handover).
    Handover {
        fit: usize,
    },
    /// Every holder of a partition was destroyed, or missed its deadline. The loss must be reported.
    LastCopy,
}

struct History {
    cache: Cache,
    rng: StdRng,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (factor, write_quorum) = *[(1, 1), (2, 1), (2, 1), (2, 1), (2, 2), (3, 2)].choose(&mut rng).unwrap();
        let (sessions, pages) = *[(0, 25), (0, 60), (0, 130), (76, 0), (50, 80), (25, 25)].choose(&mut rng).unwrap();
        let zones: &[&str] = if rng.random_bool(0.3) { &["a", "b", "c"] } else { &[""] };
        let layout = Layout {
            members: rng.random_range(3..=5),
            factor,
            write_quorum,
            has_volumes: rng.random_bool(0.4),
            zones,
            sessions,
            pages,
            ..Layout::HALF_FULL
        };
        let mut cache = Cache::new(layout, seed);
        if rng.random_ratio(1, 5) {
            cache.slow_down_transfers();
        }
        Self { cache, rng }
    }

    fn hosts(&mut self, count: usize) -> Vec<usize> {
        let mut hosts: Vec<usize> = (0..self.cache.layout.members).collect();
        hosts.shuffle(&mut self.rng);
        hosts.truncate(count);
        hosts
    }

    /// Returns the excuse for `missing` members that were away since `began`.
    fn repair(&self, missing: usize, began: u64) -> Excuse {
        let Layout { members, factor, write_quorum, .. } = self.cache.layout;
        let is_due = self.cache.cluster.world.now + 2000 > began + REPAIR_AFTER;
        let copies = if is_due { factor } else { write_quorum };
        if copies > 1 {
            Excuse::Repair { fit: Cache::capacity((members - missing).max(1), factor) }
        } else {
            Excuse::None
        }
    }

    fn stay_away(&mut self, longest: u64) {
        self.cache.run_for(2000);
        self.cache.delete_one();
        let longest = if self.rng.random_bool(0.3) { longest } else { 8000 };
        self.cache.run_for(self.rng.random_range(0..longest));
    }

    fn crash(&mut self) -> Excuse {
        let began = self.cache.cluster.world.now;
        let host = self.hosts(1)[0];
        self.cache.cluster.crash(host);
        self.stay_away(2 * REPAIR_AFTER);
        self.cache.start(host);
        if self.cache.layout.factor == 1 { Excuse::LastCopy } else { self.repair(1, began) }
    }

    fn pause(&mut self) -> Excuse {
        let Layout { members, factor, has_volumes, .. } = self.cache.layout;
        let began = self.cache.cluster.world.now;
        let count = self.rng.random_range(1..=members);
        let limit = if self.rng.random_bool(0.3) { 40_000 } else { 6000 };
        let mut longest = 0;
        for host in self.hosts(count) {
            let millis = self.rng.random_range(1000..limit);
            longest = longest.max(millis);
            self.cache.cluster.pause(host, millis);
            self.cache.run_for(self.rng.random_range(0..500));
        }
        self.cache.delete_one();
        let is_given_up = longest >= TOO_LATE && count >= factor as usize || factor == 1 && !has_volumes;
        if is_given_up { Excuse::LastCopy } else { self.repair(count, began) }
    }

    fn restart_and_pause(&mut self) -> Excuse {
        let began = self.cache.cluster.world.now;
        let hosts = self.hosts(2);
        self.cache.cluster.crash(hosts[0]);
        self.cache.run_for(self.rng.random_range(0..2000));
        self.cache.start(hosts[0]);
        self.cache.run_for(self.rng.random_range(0..1500));
        self.cache.cluster.pause(hosts[1], self.rng.random_range(1000..10_000));
        self.cache.delete_one();
        if self.cache.layout.factor == 1 { Excuse::LastCopy } else { self.repair(2, began) }
    }

    /// Without volumes, some nodes stop together. With volumes, any or all nodes stop, in any order and spacing.
    fn stop(&mut self) -> Excuse {
        let Layout { members, factor, has_volumes, .. } = self.cache.layout;
        let began = self.cache.cluster.world.now;
        let count = if has_volumes && self.rng.random_bool(0.6) { members } else { self.rng.random_range(1..members) };
        let mut hosts = self.hosts(count);
        let spacing = if has_volumes { *[1, 300, 4000].choose(&mut self.rng).unwrap() } else { 1 };
        for host in &hosts {
            self.cache.terminate(*host);
            self.cache.run_for(self.rng.random_range(0..spacing));
        }
        self.cache.stop(&[]);
        let stopped = self.cache.cluster.world.now;
        hosts.shuffle(&mut self.rng);
        for (index, host) in hosts.into_iter().enumerate() {
            if index + 1 == count {
                self.stay_away(RESTORE_TIMEOUT);
            }
            self.cache.run_for(self.rng.random_range(0..spacing));
            self.cache.start(host);
        }
        let waited = self.cache.cluster.world.now - if count == members { stopped } else { began };
        match (count >= factor as usize, has_volumes) {
            (true, true) if waited + 2000 > RESTORE_TIMEOUT => Excuse::LastCopy,
            (true, false) => Excuse::Handover { fit: Cache::capacity(members - count, factor) },
            _ => self.repair(count, began),
        }
    }

    /// A pod is evicted, and returns in another zone.
    fn change_zone(&mut self) -> Excuse {
        let Layout { members, factor, has_volumes, .. } = self.cache.layout;
        let began = self.cache.cluster.world.now;
        let host = self.hosts(1)[0];
        self.cache.stop(&[host]);
        self.cache.cluster.zones = [&["a"], &["b"], &["c"]].choose(&mut self.rng).unwrap().as_slice();
        self.cache.start(host);
        if factor == 1 && !has_volumes {
            Excuse::Handover { fit: Cache::capacity(members - 1, 1) }
        } else {
            self.repair(1, began)
        }
    }

    /// With volumes, a minority is paused while all other nodes stop and start.
    fn stop_during_pause(&mut self) -> Excuse {
        let Layout { members, has_volumes, .. } = self.cache.layout;
        if !has_volumes {
            return self.stop();
        }
        let began = self.cache.cluster.world.now;
        let hosts = self.hosts(members);
        let (paused, others) = hosts.split_at(self.rng.random_range(1..=(members - 1) / 2));
        for host in paused {
            self.cache.cluster.pause(*host, self.rng.random_range(1000..15_000));
        }
        self.cache.run_for(self.rng.random_range(0..5000));
        self.cache.stop(others);
        for host in others {
            self.cache.run_for(self.rng.random_range(0..3000));
            self.cache.start(*host);
        }
        self.cache.allow_restarts(paused.len());
        self.repair(members - 1, began)
    }

    fn play_event(&mut self) {
        let emptied = self.cache.cluster.world.statistics.emptied_partitions;
        let excuse = [
            Self::crash,
            Self::pause,
            Self::restart_and_pause,
            Self::stop,
            Self::stop,
            Self::change_zone,
            Self::stop_during_pause,
        ]
        .choose(&mut self.rng)
        .unwrap()(self);
        let cache = &mut self.cache;
        let lost = cache.lost();
        let has_emptied = cache.cluster.world.statistics.emptied_partitions > emptied;
        let left = cache.keys().len();
        let was_needed = |fit: usize| !has_emptied && left * 100 >= fit * FULL;
        let is_excused = match excuse {
            Excuse::None => false,
            Excuse::Repair { fit } => was_needed(fit) && !lost.iter().any(|key| key.starts_with(SESSION.as_bytes())),
            Excuse::Handover { fit } => was_needed(fit),
            Excuse::LastCopy => {
                !has_emptied || (0..cache.layout.members).any(|host| cache.problem(host, "PartitionsLost").is_some())
            }
        };
        cache.require(
            lost.is_empty() || is_excused,
            &format!("{excuse:?} excuses {} lost keys, with {left} left", lost.len()),
        );
    }
}

/// One of these histories costs about as much as 40 of the main suite.
#[test]
fn no_history_loses_a_key_without_a_reason() {
    play_suite(25, |seed| {
        let mut history = History::new(seed);
        history.play_event();
        history.play_event();
    });
}

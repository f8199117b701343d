//! Nodes in cgroups of 256 MiB, for tests that need root. The kernel kills a node that exceeds its limit.

use mizuya_settings::{KeyRule, MapSettings, RuleEviction, Settings};
use mizuya_testkit::{Network, Process, root::Cgroup};

/// [`Pods::three_full`] writes `page:0` and so many more keys.
pub const PAGES: usize = 260_000;
pub const PAGE_BYTES: usize = 1000;

pub struct Pods {
    /// The first field, so that the processes end before their cgroups are removed.
    processes: Vec<Process>,
    cgroups: Vec<Cgroup>,
    pub network: Network,
}

impl Pods {
    pub fn start(count: u8) -> Self {
        let network = Network::default();
        let cgroups: Vec<_> = (0..count).map(|_| Cgroup::with_memory_limit(256)).collect();
        // A full cache must not evict the sources of the commands under test.
        let rule = KeyRule { prefix: "source".to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
        let maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
        let settings = |member| Settings {
            max_memory: None,
            partitions: 256,
            maps: maps.clone(),
            ..network.settings(member, count)
        };
        let processes = (1..).zip(&cgroups).map(|(member, cgroup)| cgroup.start(&settings(member))).collect();
        network.until_settled(1..=count);
        Self { processes, cgroups, network }
    }

    pub fn three_full() -> Self {
        let pods = Self::start(3);
        crate::memory_limit::write(&mut pods.network.client(1), &["SET", "page"], 0..PAGES, PAGE_BYTES);
        pods
    }

    /// Returns the most bytes that a pod and its sockets have now.
    pub fn charged_bytes(&self) -> u64 {
        self.cgroups.iter().map(Cgroup::charged_bytes).max().unwrap()
    }

    pub fn assert_alive(&self) {
        for (member, process) in (1..).zip(&self.processes) {
            self.network.client(member).expect(&[("PING", "+PONG")]);
            println!("node {member} had at most {} MiB", process.peak_memory() >> 20);
        }
    }
}

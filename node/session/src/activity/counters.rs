//! The counters of `INFO`, which never fall while nodes come and go.
//!
//! Each node remembers the highest counters that it has seen for each member's name, and nodes merge what they know by
//! taking the maximum: a grow-only counter (Shapiro et al., 2011). A new process continues the counts of its name.

use std::collections::{BTreeMap, HashMap};

use mizuya_wire::admin::{Counters, NodeActivity};

/// Further names are ignored. Pods reuse their names, but embedded nodes may not.
const MAX_NAMES: usize = 1024;

pub(crate) const COMMANDS: &str = "cmdstat_";
pub(crate) const MICROSECONDS: &str = "usec_";
pub(crate) const ERRORS: &str = "errorstat_";

pub type ByMember = HashMap<String, Counters>;

pub struct Ledger {
    own_name: String,
    by_member: BTreeMap<String, Counters>,
    /// The counts of the earlier processes of this name.
    inherited: HashMap<String, u64>,
}

impl Ledger {
    pub fn new(own_name: String) -> Self {
        Self { own_name, by_member: BTreeMap::new(), inherited: HashMap::new() }
    }

    /// Whether no `INFO` has needed counters yet.
    pub fn is_unused(&self) -> bool {
        self.by_member.is_empty()
    }

    pub fn merge(&mut self, received: ByMember) {
        for (member, counters) in received {
            if self.by_member.len() >= MAX_NAMES && !self.by_member.contains_key(&member) {
                continue;
            }
            let known = &mut self.by_member.entry(member).or_default().values;
            for (name, value) in counters.values {
                let known = known.entry(name).or_default();
                *known = value.max(*known);
            }
        }
    }

    /// Records this process's counts. Whatever else is known for its name was counted by earlier processes.
    pub fn record(&mut self, own: &NodeActivity) {
        let mut counts: HashMap<_, _> = counts_of(own).into_iter().collect();
        let known = &mut self.by_member.entry(self.own_name.clone()).or_default().values;
        for name in known.keys() {
            counts.entry(name.clone()).or_default();
        }
        for (name, count) in counts {
            let known = known.entry(name.clone()).or_default();
            let inherited = self.inherited.entry(name).or_default();
            *inherited = known.saturating_sub(count).max(*inherited);
            *known = inherited.saturating_add(count);
        }
    }

    /// Returns the counters of the members that are `named`, and of those that are not `live`.
    pub fn select(&self, named: &[&str], live: &[&str]) -> ByMember {
        let departed = self.by_member.keys().map(String::as_str).filter(|name| !live.contains(name));
        let entry = |name: &str| (name.to_owned(), self.by_member.get(name).cloned().unwrap_or_default());
        departed.chain(named.iter().copied()).map(entry).collect()
    }

    pub fn sums(&self) -> HashMap<String, u64> {
        let mut sums = HashMap::new();
        for (name, value) in self.by_member.values().flat_map(|counters| &counters.values) {
            let sum: &mut u64 = sums.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*value);
        }
        sums
    }
}

/// Returns a process's counts, named like the fields of `INFO`. CPU times are in microseconds.
fn counts_of(node: &NodeActivity) -> Vec<(String, u64)> {
    let totals = node.totals.unwrap_or_default();
    let Some(traffic) = &node.traffic else { return Vec::new() };
    let plain = [
        ("total_connections_received", traffic.accepted_connections),
        ("total_net_input_bytes", traffic.received_bytes),
        ("total_net_output_bytes", traffic.sent_bytes),
        ("rejected_connections", traffic.rejected_connections),
        ("expired_keys", totals.expirations),
        ("evicted_keys", totals.evictions),
        ("keyspace_hits", totals.hits),
        ("keyspace_misses", totals.misses),
        ("client_output_buffer_limit_disconnections", traffic.closed_slow_subscribers),
        ("mizuya_event_gaps", traffic.event_gaps),
        ("mizuya_lost_partitions", totals.lost_partitions + totals.restored_lossy),
        ("used_cpu_sys", node.system_cpu_us),
        ("used_cpu_user", node.user_cpu_us),
    ];
    let mut counts = plain.map(|(name, count)| (name.to_owned(), count)).to_vec();
    counts.extend(traffic.errors.iter().map(|(code, count)| (format!("{ERRORS}{code}"), *count)));
    for command in &traffic.commands {
        // Only some calls are timed.
        let latency = command.latency();
        let micros = latency.sum as f64 / latency.count().max(1) as f64 * command.calls as f64;
        counts.push((format!("{COMMANDS}{}", command.name), command.calls));
        counts.push((format!("{MICROSECONDS}{}", command.name), micros as u64));
    }
    counts
}

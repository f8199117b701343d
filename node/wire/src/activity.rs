//! Merges the nodes' reports on commands, keys and clients into statistics for the whole cache.

use std::{cmp::Reverse, collections::BTreeMap, fmt::Write};

use crate::admin::{
    CacheActivity, ClientGroup, ClientTraffic, CommandStatistics, DatabaseSize, HotKey, KeyActivity, NodeActivity,
    PrefixStatistics,
};

/// The length of the lists of hot keys, big keys and clients.
pub const LISTED_KEYS: usize = 32;
/// The length of the slow log, as in Redis by default.
pub const SLOW_LOG_LENGTH: usize = 128;

/// The streams and blocking commands of Redis, separated by spaces. Job queues need them, and a cache refuses them.
pub const QUEUE_COMMANDS: &str = "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin client|unblock xack \
    xackdel xadd xautoclaim xcfgset xclaim xdel xdelex xgroup xidmprecord xinfo xlen xnack xpending xrange xread \
    xreadgroup xrevrange xsetid xtrim";
/// The entry of [`ClientTraffic::refused_commands`] for `CLUSTER`, `READONLY`, `READWRITE` and `ASKING` without
/// `clients.redis_cluster`.
pub const CLUSTER_COMMANDS: &str = "cluster";
/// The entry of [`ClientTraffic::refused_commands`] for all names that Redis doesn't have either.
pub const OTHER_COMMANDS: &str = "other";

/// Escapes client-supplied bytes for a terminal. Control characters and invalid UTF-8 become `\xNN`, and input beyond
/// `max_bytes` becomes `...`.
pub fn printable(bytes: &[u8], max_bytes: usize) -> String {
    let mut text = String::new();
    let escape = |text: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    for chunk in bytes[..bytes.len().min(max_bytes)].utf8_chunks() {
        for character in chunk.valid().chars() {
            if character.is_control() {
                escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        escape(&mut text, chunk.invalid());
    }
    if bytes.len() > max_bytes {
        text.push_str("...");
    }
    text
}

/// Combines the items that have the same name, and returns them in the order of their names.
fn combine<T, N: Ord>(items: impl IntoIterator<Item = T>, name: impl Fn(&T) -> N, add: impl Fn(&mut T, T)) -> Vec<T> {
    let mut combined = BTreeMap::new();
    for item in items {
        match combined.get_mut(&name(&item)) {
            Some(sum) => add(sum, item),
            None => drop(combined.insert(name(&item), item)),
        }
    }
    combined.into_values().collect()
}

impl CacheActivity {
    /// Moves the keys, slow commands and clients out of the nodes' reports, into lists for the whole cache.
    pub fn new(mut nodes: Vec<NodeActivity>, unreachable: Vec<String>) -> Self {
        nodes.sort_by(|one, other| one.member.cmp(&other.member));
        let keys = KeyActivity::merged(nodes.iter_mut().filter_map(|node| node.keys.take()));
        let mut slow_log: Vec<_> = nodes.iter_mut().flat_map(|node| std::mem::take(&mut node.slow_log)).collect();
        slow_log.sort_by_key(|command| Reverse((command.unix_time_ms, command.id)));
        slow_log.truncate(SLOW_LOG_LENGTH);
        let clients = ClientGroup::merged(nodes.iter_mut().flat_map(|node| std::mem::take(&mut node.clients)));
        Self { nodes, unreachable, keys: Some(keys), slow_log, clients, ..Self::default() }
    }

    /// Sums the client traffic of all nodes that answered.
    pub fn traffic(&self) -> ClientTraffic {
        let mut sum = ClientTraffic::default();
        for traffic in self.nodes.iter().filter_map(|node| node.traffic.as_ref()) {
            sum.open_connections += traffic.open_connections;
            sum.accepted_connections += traffic.accepted_connections;
            sum.rejected_connections += traffic.rejected_connections;
            sum.received_bytes += traffic.received_bytes;
            sum.sent_bytes += traffic.sent_bytes;
            sum.subscribers += traffic.subscribers;
            sum.pushed_messages += traffic.pushed_messages;
            sum.closed_slow_subscribers += traffic.closed_slow_subscribers;
            sum.event_gaps += traffic.event_gaps;
            sum.split_transactions += traffic.split_transactions;
            sum.commands.extend_from_slice(&traffic.commands);
            for (code, count) in &traffic.errors {
                *sum.errors.entry(code.clone()).or_default() += count;
            }
            for (name, count) in &traffic.refused_commands {
                *sum.refused_commands.entry(name.clone()).or_default() += count;
            }
        }
        let add = |sum: &mut CommandStatistics, other: CommandStatistics| {
            sum.calls += other.calls;
            sum.local.get_or_insert_default().add(&other.local.unwrap_or_default());
            sum.forwarded.get_or_insert_default().add(&other.forwarded.unwrap_or_default());
        };
        ClientTraffic { commands: combine(sum.commands, |command| command.name.clone(), add), ..sum }
    }
}

impl KeyActivity {
    /// Merges the reports of several nodes, sorts the lists, and truncates the key lists to [`LISTED_KEYS`]. The
    /// hottest keys by commands are followed by up to as many more by bandwidth.
    pub fn merged(reports: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        for report in reports {
            all.hot_keys.extend(report.hot_keys);
            all.big_keys.extend(report.big_keys);
            all.prefixes.extend(report.prefixes);
        }
        // Several nodes report a key that is in near caches, or whose partition has moved.
        let add = |sum: &mut HotKey, other: HotKey| {
            sum.commands_per_second += other.commands_per_second;
            sum.bytes_per_second += other.bytes_per_second;
        };
        let mut hot_keys = combine(all.hot_keys, |hot| (hot.database.clone(), hot.key.clone()), add);
        hot_keys.sort_by(|one, other| other.commands_per_second.total_cmp(&one.commands_per_second));
        // A large value may take most of the bandwidth with few commands.
        let mut others = hot_keys.split_off(hot_keys.len().min(LISTED_KEYS));
        others.sort_by(|one, other| other.bytes_per_second.total_cmp(&one.bytes_per_second));
        hot_keys.extend(others.into_iter().take(LISTED_KEYS));
        all.big_keys.sort_by_key(|big| Reverse(big.bytes));
        all.big_keys.truncate(LISTED_KEYS);
        let mut prefixes = combine(all.prefixes, |row| (row.prefix.clone(), row.is_rule), |sum, row| sum.add(&row));
        prefixes.sort_by_key(|row| Reverse(row.bytes));
        Self { hot_keys, big_keys: all.big_keys, prefixes }
    }
}

impl DatabaseSize {
    /// Sums the sizes per database, ordered by database number.
    pub fn merged(sizes: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let add = |sum: &mut Self, other: Self| {
            sum.keys += other.keys;
            sum.expires += other.expires;
            sum.ttl_sum_ms = sum.ttl_sum_ms.saturating_add(other.ttl_sum_ms);
        };
        combine(sizes, |size| size.database, add)
    }
}

impl PrefixStatistics {
    /// Adds all counters of `other`.
    pub fn add(&mut self, other: &Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.hits += other.hits;
        self.misses += other.misses;
        self.expired_misses += other.expired_misses;
        self.evictions += other.evictions;
        self.retired += other.retired;
        self.retired_unread += other.retired_unread;
    }
}

impl ClientGroup {
    /// Adds up the groups with the same host and user. Returns the [`LISTED_KEYS`] with the most commands.
    pub fn merged(groups: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut groups: Vec<Self> = groups.into_iter().collect();
        groups.sort_by_key(|group| Reverse(group.commands));
        let add = |sum: &mut Self, other: Self| {
            sum.connections += other.connections;
            sum.commands += other.commands;
        };
        let mut groups = combine(groups, |group| (group.host.clone(), group.user.clone()), add);
        groups.sort_by_key(|group| Reverse(group.commands));
        groups.truncate(LISTED_KEYS);
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_letters_and_lose_their_escape_sequences() {
        assert_eq!(printable("café:1".as_bytes(), 9), "café:1");
        assert_eq!(printable(b"\x1b[2J\xff\xc2\x9b", 9), r"\x1b[2J\xff\xc2\x9b");
        assert_eq!(printable("café".as_bytes(), 4), r"caf\xc3...");
    }

    #[test]
    fn a_key_with_few_commands_and_many_bytes_stays_in_the_list() {
        let hot =
            |number: u32| HotKey { key: number.to_string(), commands_per_second: number.into(), ..HotKey::default() };
        let large = HotKey { bytes_per_second: 1e6, ..hot(0) };
        let hot_keys = (1..100).map(hot).chain([large.clone()]).collect();
        assert!(KeyActivity::merged([KeyActivity { hot_keys, ..KeyActivity::default() }]).hot_keys.contains(&large));
    }

    #[test]
    fn a_key_that_two_nodes_report_counts_once_with_both_rates() {
        let hot = |key: &str, rate| HotKey { key: key.to_owned(), commands_per_second: rate, ..HotKey::default() };
        let report = |hot_keys| KeyActivity { hot_keys, ..KeyActivity::default() };
        let merged = KeyActivity::merged([report(vec![hot("a", 5.0), hot("b", 4.0)]), report(vec![hot("b", 3.0)])]);
        assert_eq!(merged.hot_keys, [hot("b", 7.0), hot("a", 5.0)]);
    }
}

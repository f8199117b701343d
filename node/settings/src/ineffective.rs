//! Finds settings that are valid but have no effect, so that the log can say so.

use std::collections::BTreeSet;

use serde_yaml_ng::Value;

use super::{MapSettings, Mode, Settings};

/// Settings that only affect members of a cluster.
const OF_MEMBERS: [&str; 10] = [
    "peers",
    "former_size",
    "surge_node",
    "environment",
    "replica_count",
    "read_quorum",
    "read_from",
    "write_quorum",
    "member_count_quorum",
    "near_cache_ttl",
];

/// The kind of program that reads the settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Host {
    /// `mizuya-node`.
    Program,
    /// A program that embeds the cache.
    Library,
}

impl Settings {
    /// Returns one warning for each setting that differs from its default and has no effect.
    pub fn ineffective(&self, host: Host) -> Vec<String> {
        if self.is_from_operator() {
            return Vec::new();
        }
        let is_client = self.mode == Mode::Ha && !self.addresses.is_empty();
        let is_node = host == Host::Program || self.mode == Mode::Ha && !is_client;
        let has_local_cache = self.mode == Mode::Single || is_client;
        let place = match self.mode {
            Mode::Single => "in mode single",
            Mode::Disabled => "in mode disabled",
            Mode::Ha if is_client => "in a client of a cluster",
            Mode::Ha => "in a member of a cluster",
        };
        let has_effect = |name: &str| match name {
            "version" | "mode" | "single" => true,
            "addresses" | "near_cache_size" => is_client,
            "http_addr" | "log" | "memory_limit" => host == Host::Program,
            "maps" => is_node || has_local_cache,
            _ if OF_MEMBERS.contains(&name) => is_node && self.mode == Mode::Ha,
            _ => is_node,
        };
        let embedded = if host == Host::Library { " of the library" } else { "" };
        let mut names = self.differing_names(&Self::default());
        names.retain(|name| !has_effect(name));
        if self.single.max_cost.is_some() && !has_local_cache {
            names.push("max_cost".to_owned());
        }
        if !is_node && has_local_cache && self.maps.iter().any(has_more_than_a_fill_limit) {
            names.push("maps, except max_concurrent_fills,".to_owned());
        }
        let unused = names.iter().map(|name| format!("{name} has no effect {place}{embedded}; remove it"));
        let tuning = [("num_counters", self.single.num_counters), ("buffer_items", self.single.buffer_items)];
        let tuning = tuning.into_iter().filter(|(_, value)| value.is_some());
        let networks = (is_node && self.clients.pod_networks.is_some() && !self.clients.redis_cluster)
            .then(|| "clients.pod_networks has no effect without clients.redis_cluster; set that, or remove it".into());
        let tuning =
            tuning.map(|(name, _)| format!("{name} has no effect: the cache tunes this automatically; remove it"));
        unused.chain(networks).chain(tuning).collect()
    }

    /// Returns the top-level settings that differ from those of `other`, in alphabetical order.
    pub(super) fn differing_names(&self, other: &Self) -> Vec<String> {
        let both = [self, other].map(|settings| serde_yaml_ng::to_value(settings).unwrap_or_default());
        let names = both.iter().filter_map(Value::as_mapping).flat_map(|settings| settings.keys());
        let names: BTreeSet<&str> = names.filter_map(Value::as_str).collect();
        names.into_iter().filter(|name| both[0].get(name) != both[1].get(name)).map(str::to_owned).collect()
    }
}

fn has_more_than_a_fill_limit(map: &MapSettings) -> bool {
    !map.default_ttl.is_zero() || !map.rules.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_without_effect_is_named_once() {
        for (host, text, expected) in [
            (Host::Program, "{mode: single, single: {max_cost: 1Mi}, bind_addr: '0.0.0.0:1'}", vec![]),
            (
                Host::Program,
                "{mode: single, single: {num_counters: 1000000, buffer_items: 64}}",
                vec!["num_counters", "buffer_items"],
            ),
            (Host::Program, "{mode: single, replica_count: 3}", vec!["replica_count"]),
            (Host::Program, "{single: {max_cost: 1Mi}, replica_count: 3, log: warn}", vec!["max_cost"]),
            (Host::Program, "{generated_by: operator, single: {num_counters: 1}}", vec![]),
            (Host::Program, "{clients: {pod_networks: []}}", vec!["clients.pod_networks"]),
            (Host::Program, "{clients: {pod_networks: [], redis_cluster: true}}", vec![]),
            (Host::Library, "{replica_count: 3, log: warn}", vec!["log"]),
            (Host::Library, "{mode: single, max_memory: 1Gi, maps: [{max_concurrent_fills: 1}]}", vec!["max_memory"]),
            (Host::Library, "{mode: single, maps: [{default_ttl: 1s}]}", vec!["maps,"]),
            (Host::Library, "{addresses: ['a:1'], dmap_name: other, single: {max_cost: 1Mi}}", vec!["dmap_name"]),
            (Host::Library, "{mode: disabled, addresses: ['a:1']}", vec!["addresses"]),
        ] {
            let warnings = Settings::load(text).unwrap().settings.ineffective(host);
            let names: Vec<&str> = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
            assert_eq!(names, expected, "{text}");
        }
    }
}

//! Decides which settings a running node follows (rule O1, live settings).
//!
//! [`Settings::with_live`] is the only list. A node's reload, the revision that it reports, and the operator's choice
//! between a reload and a rolling restart are all derived from it.

use super::{Auth, Settings, Tls};

/// The two halves of a settings file. In each, the settings of the other half have their defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitSettings {
    /// Read only when a node starts.
    pub startup: Settings,
    /// Followed by a running node.
    pub live: Settings,
}

impl Settings {
    /// Returns what a node that was started with `self` runs with after it has reloaded `new`.
    #[must_use]
    pub fn with_live(self, new: Self) -> Self {
        // No `..`, so that a new setting doesn't compile until it is on one side.
        Self {
            version: self.version,
            generated_by: self.generated_by,
            cluster_name: self.cluster_name,
            mode: self.mode,
            name: self.name,
            bind_addr: self.bind_addr,
            http_addr: self.http_addr,
            former_size: self.former_size,
            addresses: self.addresses,
            near_cache_size: self.near_cache_size,
            dmap_name: self.dmap_name,
            environment: self.environment,
            compatible_environment: self.compatible_environment,
            hash_seed: self.hash_seed,
            replica_count: self.replica_count,
            read_quorum: self.read_quorum,
            read_from: self.read_from,
            write_quorum: self.write_quorum,
            member_count_quorum: self.member_count_quorum,
            settings_generation: self.settings_generation,
            leave_timeout: self.leave_timeout,
            grace_period: self.grace_period,
            bootstrap_timeout: self.bootstrap_timeout,
            partitions: self.partitions,
            eviction: self.eviction,
            data_dir: self.data_dir,
            data_key: self.data_key,
            accept_unencrypted: self.accept_unencrypted,
            snapshot_interval: self.snapshot_interval,
            restore: self.restore,
            near_cache_ttl: self.near_cache_ttl,
            security: self.security,

            // The mounts of a container can't change while it runs.
            auth: Auth { dir: self.auth.dir, anonymous: new.auth.anonymous, permissions: new.auth.permissions },
            tls: Tls {
                dir: self.tls.dir,
                optional: new.tls.optional,
                client_certificates: new.tls.client_certificates,
            },

            revision: new.revision,
            // A node stops looking for a removed peer. An added peer connects by itself.
            peers: new.peers,
            surge_node: new.surge_node,
            rejoin_timeout: new.rejoin_timeout,
            repair_after: new.repair_after,
            allow_eviction: new.allow_eviction,
            restore_timeout: new.restore_timeout,
            max_memory: new.max_memory,
            memory_limit: new.memory_limit,
            single: new.single,
            sizing: new.sizing,
            isolation: new.isolation,
            clients: new.clients,
            maps: new.maps,
            origins: new.origins,
            loads: new.loads,
            watched_tables: new.watched_tables,
            log: new.log,
        }
    }

    /// Separates the settings that need a restart from the live ones.
    pub fn split(self) -> SplitSettings {
        SplitSettings { startup: self.clone().with_live(Self::default()), live: Self::default().with_live(self) }
    }

    /// Returns the top-level settings of `new` that a node that was started with `self` follows only after a restart.
    pub fn needing_restart(&self, new: &Self) -> Vec<String> {
        self.clone().with_live(new.clone()).differing_names(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Settings {
        Settings::load(text).unwrap().settings
    }

    #[test]
    fn each_setting_is_in_one_half() {
        let all = load("{partitions: 8, log: warn, auth: {dir: /users, anonymous: true}}");
        let SplitSettings { startup, live } = all.clone().split();
        assert_eq!(startup, load("{partitions: 8, auth: {dir: /users}}"));
        assert_eq!(live, load("{log: warn, auth: {anonymous: true}}"));
        assert_eq!(startup.with_live(live), all);
    }

    #[test]
    fn changed_added_and_removed_startup_settings_need_a_restart() {
        let running = load("{partitions: 8, data_dir: /data, log: warn}");
        let new = load("{partitions: 16, auth: {dir: /users}, isolation: strict}");
        assert_eq!(running.needing_restart(&new), ["auth", "data_dir", "partitions"]);
    }
}

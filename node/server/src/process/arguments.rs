//! The command line. A flag overrides the same setting in the settings file.

use std::{net::SocketAddr, num::NonZeroUsize, path::PathBuf, str::FromStr, time::Duration};

use anyhow::{Context, ensure};
use clap::{Args, Parser, Subcommand, builder::BoolishValueParser};
use mizuya_settings::{
    Environment, Eviction, Host, Loaded, Mode, ReadFrom, Settings, parse_bytes, parse_duration, quorum::MemberQuorum,
};

use crate::log::Format;

/// A Redis-compatible cache node.
#[derive(Debug, Parser)]
#[command(name = "mizuya-node", version, max_term_width = 100, args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:\n  \
    mizuya-node --mode single\n  \
    mizuya-node init-secrets secrets --name cache-1 --name cache-2 --name cache-3\n  \
    mizuya-node --config cache-1.yaml --security-dir secrets\n  \
    mizuya-node forget cache-2 --config cache-1.yaml --security-dir secrets\n\n\
    Ports: clients 3320/tcp, peers 3322/tcp, gossip 3322/udp (always the client port + 2), http 8080/tcp.")]
pub struct Arguments {
    /// None: run a node.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Only without a subcommand.
    #[command(flatten)]
    pub run: Run,
}

/// The subcommands, for tasks other than running a node.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create the certificates and the gossip key of a cluster; give every member the same folder
    InitSecrets {
        /// Folder for ca.crt, ca.key, tls.crt, tls.key, gossip.key and hash.seed; an existing CA is kept
        dir: PathBuf,
        /// DNS name or IP address of a member, as in `name` and `peers`, to put into the certificate; can be repeated
        #[arg(long = "name", value_name = "NAME")]
        names: Vec<String>,
    },
    /// Invalidate keys of a cache when rows change in PostgreSQL; the operator runs this for spec.postgres
    Invalidate {
        /// Settings file (YAML)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Listen address for health checks and metrics
        #[arg(long, value_name = "ADDR:PORT", default_value = "0.0.0.0:8080")]
        http_addr: SocketAddr,
    },
    /// Remove a member that will not return, such as a lost machine, so that it no longer counts for the quorum
    ///
    /// Contacts the node of the settings file, or one of its peers, using that node's certificates. Stop the member
    /// first if it is still running.
    Forget(Forget),
    /// Check a settings file and report errors and warnings
    CheckConfig {
        /// Settings file (YAML)
        file: PathBuf,
    },
}

/// The arguments with which `forget` reaches a running member.
#[derive(Debug, Args)]
pub struct Forget {
    /// The member to remove, as in `name` and `peers`
    pub member: String,
    /// Settings file of any node of the cluster (YAML)
    #[arg(long, value_name = "FILE", env = "MIZUYA_CONFIG")]
    pub config: Option<PathBuf>,
    /// Folder that init-secrets created, if the settings file doesn't name it
    #[arg(long, value_name = "DIR")]
    pub security_dir: Option<String>,
    /// Client address of a running member, if the settings file doesn't name it
    #[arg(long, value_name = "ADDR:PORT")]
    pub bind_addr: Option<SocketAddr>,
    /// The cluster runs without certificates
    #[arg(long)]
    pub insecure: bool,
}

/// Flags of a node.
#[derive(Clone, Debug, Default, Args)]
pub struct Run {
    /// Settings file (YAML)
    #[arg(long, value_name = "FILE", env = "MIZUYA_CONFIG")]
    pub config: Option<PathBuf>,
    /// Stable DNS name of this member, which other members connect to
    #[arg(long, env = "MIZUYA_NAME")]
    pub name: Option<String>,
    /// Zone of this member; copies of a key are placed in different zones
    #[arg(long, env = "MIZUYA_ZONE", default_value = "")]
    pub zone: String,
    /// File to read the zone from if --zone is not set; startup waits up to 30 s for its content; `-` means no zone
    #[arg(long, value_name = "FILE", env = "MIZUYA_ZONE_FILE")]
    pub zone_file: Option<PathBuf>,
    /// Machine that this member runs on; voters and the copies of a key are kept on different machines
    #[arg(long, env = "MIZUYA_MACHINE", default_value = "")]
    pub machine: String,
    /// Only vote, so that one of two other members can go on alone; holds no keys, and accepts no clients
    #[arg(long)]
    pub arbiter: bool,
    /// single (one node), ha (a replicated cluster) or disabled (stores nothing)
    #[arg(long, value_parser = one_of::<Mode>("single, ha or disabled"))]
    pub mode: Option<Mode>,
    /// Name of the cluster
    #[arg(long)]
    pub cluster_name: Option<String>,
    /// Listen address for clients; peers and gossip use its port + 2
    #[arg(long, value_name = "ADDR:PORT")]
    pub bind_addr: Option<SocketAddr>,
    /// Without a bind address, accept only this machine on ports that need no password or certificate [default: yes]
    #[arg(long, value_name = "yes|no", env = "MIZUYA_PROTECTED_MODE", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true)]
    pub protected_mode: Option<bool>,
    /// Present the cache as a Redis Cluster, for clients in cluster mode, instead of as a single Redis
    #[arg(long, env = "MIZUYA_REDIS_CLUSTER", value_parser = BoolishValueParser::new())]
    pub redis_cluster: bool,
    /// Listen address for health checks, metrics and statistics
    #[arg(long, value_name = "ADDR:PORT")]
    pub http_addr: Option<SocketAddr>,
    /// Another member, with its gossip port; can be repeated; replaces the list in the settings file
    #[arg(long = "peer", value_name = "HOST:PORT")]
    pub peers: Vec<String>,
    /// Network distance between members, which selects the failure detector's timeouts: local, lan or wan
    #[arg(long, value_parser = one_of::<Environment>("local, lan or wan"))]
    pub environment: Option<Environment>,
    /// Name of the map that Redis commands use
    #[arg(long, value_name = "MAP")]
    pub dmap_name: Option<String>,
    /// Number of copies of each key, including the primary
    #[arg(long, value_name = "N")]
    pub replica_count: Option<u32>,
    /// Copies that must confirm a read
    #[arg(long, value_name = "N")]
    pub read_quorum: Option<u32>,
    /// Which copies answer reads: primary, or nearest
    #[arg(long, value_name = "COPY", value_parser = one_of::<ReadFrom>("primary or nearest"))]
    pub read_from: Option<ReadFrom>,
    /// Copies that must have a write before it is acknowledged
    #[arg(long, value_name = "N")]
    pub write_quorum: Option<u32>,
    /// Members that must be reachable to serve requests: a number, or auto
    #[arg(long, value_name = "N", value_parser = member_quorum)]
    pub member_count_quorum: Option<MemberQuorum>,
    /// How long the handover after SIGTERM may make no progress, such as 5s
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub leave_timeout: Option<Duration>,
    /// How long a new cluster waits for unreachable configured peers; at least 30s for the first of them
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub bootstrap_timeout: Option<Duration>,
    /// TTL of the near cache for other members' hot keys, up to 100ms; values may be this stale
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub near_cache_ttl: Option<Duration>,
    /// Number of partitions of a new cluster
    #[arg(long, value_name = "N")]
    pub partitions: Option<u16>,
    /// Memory for entries, such as 256Mi
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    pub max_memory: Option<u64>,
    /// Eviction policy: auto, lru, lfu or volatile-lru
    #[arg(long, value_name = "HOW", value_parser = one_of::<Eviction>("auto, lru, lfu or volatile-lru"))]
    pub eviction: Option<Eviction>,
    /// Folder on a persistent volume, for the topology and snapshots
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Folder that init-secrets created
    #[arg(long, value_name = "DIR")]
    pub security_dir: Option<String>,
    /// Folder with one password file per user; without it, clients need no password
    #[arg(long, value_name = "DIR")]
    pub auth_dir: Option<String>,
    /// Folder with tls.crt and tls.key; clients then have to use TLS
    #[arg(long, value_name = "DIR")]
    pub tls_dir: Option<String>,
    /// Run without certificates: anyone who reaches the peer port can join
    #[arg(long)]
    pub insecure: bool,
    /// Threads that serve connections of clients and other members [default: one per core, but at most one per 256Mi of
    /// max-memory]
    #[arg(long, value_name = "N")]
    pub threads: Option<NonZeroUsize>,
    /// Number of CPUs allotted to this node; raises the default of --threads to it, up to one per 64Mi of max-memory
    #[arg(long, value_name = "N", env = "MIZUYA_CPUS")]
    pub cpus: Option<NonZeroUsize>,
    /// Log filter, such as debug or `info,mizuya=debug`
    #[arg(long, value_name = "FILTER")]
    pub log: Option<String>,
    /// Log format
    #[arg(long, value_enum, default_value_t)]
    pub log_format: Format,
}

#[derive(Debug)]
pub struct CheckedSettings {
    /// The settings with all flags applied.
    pub settings: Settings,
    /// For the log: combinations that are allowed, but probably not intended.
    pub warnings: Vec<String>,
    /// The part of `warnings` about unknown settings in a generated file.
    pub unknown: Vec<String>,
}

impl Run {
    /// Reads the settings file, and applies the flags.
    pub(super) fn settings(&self) -> anyhow::Result<CheckedSettings> {
        let Some(file) = &self.config else { return self.settings_from("") };
        let text = mizuya_text::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        self.settings_from(&text).with_context(|| format!("{}", file.display()))
    }

    /// Parses the text of a settings file, and applies the flags.
    pub(super) fn settings_from(&self, text: &str) -> anyhow::Result<CheckedSettings> {
        let Loaded { mut settings, warnings: mut unknown } = Settings::load(text)?;
        ensure!(
            settings.addresses.is_empty(),
            "addresses is only for programs that embed the cache; list the other nodes in peers"
        );
        // A flag may remove the reason for a warning about the file.
        let of_file = settings.check()?;
        unknown.retain(|warning| !of_file.contains(warning));
        self.apply_to(&mut settings);
        if self.arbiter {
            settings = settings.for_arbiter()?;
        }
        let warnings = [unknown.clone(), settings.check()?, settings.ineffective(Host::Program)].concat();
        Ok(CheckedSettings { settings, warnings, unknown })
    }

    fn apply_to(&self, settings: &mut Settings) {
        fn set<T: Clone>(target: &mut T, flag: Option<&T>) {
            if let Some(value) = flag {
                target.clone_from(value);
            }
        }
        set(&mut settings.mode, self.mode.as_ref());
        set(&mut settings.cluster_name, self.cluster_name.as_ref());
        let unprotected = (self.protected_mode == Some(false)).then(|| settings.client_address());
        settings.bind_addr = self.bind_addr.or(settings.bind_addr).or(unprotected);
        set(&mut settings.http_addr, self.http_addr.as_ref());
        set(&mut settings.environment, self.environment.as_ref());
        set(&mut settings.dmap_name, self.dmap_name.as_ref());
        set(&mut settings.replica_count, self.replica_count.as_ref());
        set(&mut settings.read_quorum, self.read_quorum.as_ref());
        set(&mut settings.read_from, self.read_from.as_ref());
        set(&mut settings.write_quorum, self.write_quorum.as_ref());
        set(&mut settings.member_count_quorum, self.member_count_quorum.as_ref());
        set(&mut settings.leave_timeout, self.leave_timeout.as_ref());
        set(&mut settings.bootstrap_timeout, self.bootstrap_timeout.as_ref());
        set(&mut settings.near_cache_ttl, self.near_cache_ttl.as_ref());
        set(&mut settings.partitions, self.partitions.as_ref());
        set(&mut settings.eviction, self.eviction.as_ref());
        set(&mut settings.log, self.log.as_ref());
        if !self.peers.is_empty() {
            settings.peers.clone_from(&self.peers);
        }
        settings.name = self.name.clone().or(settings.name.take());
        settings.auth.dir = self.auth_dir.clone().or(settings.auth.dir.take());
        settings.tls.dir = self.tls_dir.clone().or(settings.tls.dir.take());
        settings.max_memory = self.max_memory.or(settings.max_memory);
        settings.data_dir = self.data_dir.clone().or(settings.data_dir.take());
        settings.security.dir = self.security_dir.clone().or(settings.security.dir.take());
        settings.security.insecure |= self.insecure;
        settings.clients.redis_cluster |= self.redis_cluster;
    }
}

/// Parses one of the `names` of a setting's values.
fn one_of<T: FromStr>(names: &'static str) -> impl Fn(&str) -> Result<T, String> + Clone {
    move |text| text.parse().map_err(|_| format!("expected {names}"))
}

fn member_quorum(text: &str) -> Result<MemberQuorum, String> {
    match (text, text.parse()) {
        ("auto", _) => Ok(MemberQuorum::Auto),
        (_, Ok(number)) if number >= 1 => Ok(MemberQuorum::Fixed(number)),
        _ => Err("expected a positive number, or auto".to_owned()),
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 5s, 500ms or 2m".to_owned())
}

fn bytes(text: &str) -> Result<u64, String> {
    parse_bytes(text).ok_or_else(|| "expected a size such as 1000, 64Mi or 2Gi".to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_flag_replaces_the_setting_of_the_file_and_its_warning() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yaml");
        fs::write(&file, "peers: ['b:3322']\nreplica_count: 2\nmember_count_quorum: 2\nmax_memory: 1Gi\n").unwrap();
        let parse = |flags: &[&str]| {
            let all = ["mizuya-node", "--config", file.to_str().unwrap()];
            Arguments::try_parse_from(all.iter().chain(flags)).unwrap().run.settings().unwrap()
        };
        assert!(parse(&[]).warnings[0].contains("survive no failure"));
        let checked = parse(&[
            "--name",
            "a",
            "--peer",
            "b:3322",
            "--peer",
            "c:3322",
            "--max-memory",
            "64Mi",
            "--eviction",
            "lru",
            "--insecure",
            "--redis-cluster",
        ]);
        assert_eq!(checked.warnings, Vec::<String>::new());
        assert_eq!(checked.settings.peers, ["b:3322", "c:3322"]);
        assert_eq!(checked.settings.name.as_deref(), Some("a"));
        assert_eq!((checked.settings.max_memory, checked.settings.eviction), (Some(64 << 20), Eviction::Lru));
        assert!(checked.settings.security.insecure && checked.settings.clients.redis_cluster);
        assert_eq!(checked.settings.replica_count, 2);
    }

    #[test]
    fn the_error_for_a_wrong_value_lists_the_valid_ones() {
        for (flags, expected) in [
            (["--mode", "cluster"], "single, ha or disabled"),
            (["--environment", "moon"], "local, lan or wan"),
            (["--leave-timeout", "soon"], "5s"),
            (["--member-count-quorum", "0"], "auto"),
            (["--eviction", "fifo"], "auto, lru, lfu or volatile-lru"),
        ] {
            let error = Arguments::try_parse_from(["mizuya-node"].iter().chain(&flags)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

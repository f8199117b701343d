//! Nodes in processes of their own, of which any may be stopped, killed or paused.

use std::{
    collections::BTreeMap,
    ops::Deref,
    path::PathBuf,
    process::{Command, ExitStatus},
};

use mizuya_settings::Settings;

use crate::{
    network::Network,
    process::{Process, node_program},
    root::{Cgroup, NameService, mark_packets},
};

/// Members are numbered from 1. Queries, such as [`Network::client`], are those of the cluster's network.
pub struct Cluster {
    /// The first field, so that the processes end before their folders are removed.
    processes: BTreeMap<u8, Process>,
    founders: u8,
    change: Box<dyn Fn(Settings) -> Settings + Send + Sync>,
    has_volumes: bool,
    has_faults: bool,
    arbiter: Option<u8>,
    zones: &'static [&'static str],
    names: Option<NameService>,
    millicores: Option<u64>,
    cgroups: BTreeMap<u8, Cgroup>,
    network: Network,
}

impl Cluster {
    /// Describes a cluster whose nodes have [`Network::settings`]. No node runs yet.
    pub fn new(founders: u8) -> Self {
        Self {
            processes: BTreeMap::new(),
            founders,
            change: Box::new(|settings| settings),
            has_volumes: false,
            has_faults: false,
            arbiter: None,
            zones: &[""],
            names: None,
            millicores: None,
            cgroups: BTreeMap::new(),
            network: Network::default(),
        }
    }

    /// Like [`Self::new`], but the members have the same addresses, and so the same names, in every run.
    pub fn in_fixed_subnet(founders: u8, subnet: u8) -> Self {
        Self { network: Network::fixed(subnet), ..Self::new(founders) }
    }

    /// Applies `change` to each node's settings.
    pub fn with(mut self, change: impl Fn(Settings) -> Settings + Send + Sync + 'static) -> Self {
        self.configure(change);
        self
    }

    /// Gives each member a data folder that outlives its processes.
    pub fn with_volumes(self) -> Self {
        Self { has_volumes: true, ..self }
    }

    /// Lets the nodes accept [`Self::inject`].
    pub fn with_faults(self) -> Self {
        Self { has_faults: true, ..self }
    }

    /// Starts this member as an arbiter.
    pub fn with_arbiter(self, member: u8) -> Self {
        Self { arbiter: Some(member), ..self }
    }

    /// Assigns these zones, or `zone/machine`, to the members in turn.
    pub fn with_zones(self, zones: &'static [&'static str]) -> Self {
        Self { zones, ..self }
    }

    /// Limits the CPU of each node, unless `millicores` is `None`. Needs root.
    pub fn with_cpu_limit(self, millicores: Option<u64>) -> Self {
        Self { millicores, ..self }
    }

    /// Names the members `PREFIX-0`, `PREFIX-1` and so on, instead of by their addresses. Needs root.
    pub fn with_host_names(self, prefix: &'static str) -> Self {
        let network = Network::with_host_prefix(Some(prefix));
        Self { names: Some(NameService::new(&network)), network, ..self }
    }

    /// Starts the founders, and waits until they have settled.
    #[track_caller]
    pub fn started(mut self) -> Self {
        (1..=self.founders).for_each(|member| self.start(member));
        self.settled();
        self
    }

    /// Applies `change` after all earlier changes, also to the settings files of the running nodes.
    pub fn configure(&mut self, change: impl Fn(Settings) -> Settings + Send + Sync + 'static) {
        let earlier = std::mem::replace(&mut self.change, Box::new(|settings| settings));
        self.change = Box::new(move |settings| change(earlier(settings)));
        for (member, process) in &self.processes {
            process.configure(&self.settings_of(*member));
        }
    }

    pub fn settings_of(&self, member: u8) -> Settings {
        let data_dir = self.has_volumes.then(|| self.volume(member).to_string_lossy().into_owned());
        (self.change)(Settings { data_dir, ..self.network.settings(member, self.founders) })
    }

    pub fn volume(&self, member: u8) -> PathBuf {
        self.folder().join(format!("volume-{member}"))
    }

    /// Starts a node, and doesn't wait. A member beyond the founders joins them.
    pub fn start(&mut self, member: u8) {
        assert!(!self.processes.contains_key(&member), "node {member} is already running");
        let mut command = match (&self.names, self.millicores) {
            (None, None) => Command::new(node_program()),
            (Some(names), None) => names.node(),
            (None, Some(limit)) => self.cgroups.entry(member).or_insert_with(|| Cgroup::with_cpu_limit(limit)).node(),
            (Some(_), Some(_)) => panic!("a cluster can't have both host names and a CPU limit"),
        };
        let place = self.zones[usize::from(member - 1) % self.zones.len()];
        let (zone, machine) = place.split_once('/').unwrap_or((place, ""));
        command.args(["--threads", "2", "--zone", zone, "--machine", machine]);
        command.args((self.arbiter == Some(member)).then_some("--arbiter"));
        command.envs(self.has_faults.then(|| ("MIZUYA_TEST_FAULTS", self.faults(member))));
        mark_packets(&mut command, member);
        self.processes.insert(member, Process::start_with(&mut command, &self.settings_of(member)));
    }

    fn faults(&self, member: u8) -> PathBuf {
        self.folder().join(format!("faults-{member}"))
    }

    /// Makes a node fail when it next passes the place with this name in `node/server`.
    #[track_caller]
    pub fn inject(&self, member: u8, fault: &str) {
        assert!(self.has_faults, "the cluster was not started with_faults");
        self.process(member).allow_panics();
        std::fs::create_dir_all(self.faults(member)).unwrap();
        std::fs::write(self.faults(member).join(fault), "").unwrap();
    }

    /// Starts the program that streams changes from PostgreSQL, with this settings file.
    pub fn start_invalidation(&self, settings: &str) -> Process {
        let mut command = Command::new(node_program());
        command.args(["invalidate", "--http-addr", &format!("{}:8081", self.ip(1))]);
        Process::start_with_file(&mut command, settings)
    }

    pub fn running(&self) -> impl Iterator<Item = u8> {
        self.processes.keys().copied()
    }

    #[track_caller]
    pub fn process(&self, member: u8) -> &Process {
        self.processes.get(&member).expect("the node is not running")
    }

    #[track_caller]
    fn remove(&mut self, member: u8) -> Process {
        self.processes.remove(&member).expect("the node is not running")
    }

    /// Ends a node without a handover, as when its machine is lost.
    #[track_caller]
    pub fn kill(&mut self, member: u8) {
        self.remove(member).kill();
    }

    /// Suspends a node, so that it answers nothing while its connections stay open.
    pub fn pause(&self, member: u8) {
        self.process(member).pause();
    }

    pub fn resume(&self, member: u8) {
        self.process(member).resume();
    }

    /// Sends SIGTERM, and doesn't wait.
    pub fn terminate(&self, member: u8) {
        self.process(member).terminate();
    }

    /// Waits until a node exits.
    #[track_caller]
    pub fn exited(&mut self, member: u8) -> ExitStatus {
        self.remove(member).exited()
    }

    /// Sends SIGTERM, and waits for a graceful shutdown.
    #[track_caller]
    pub fn stop(&mut self, member: u8) {
        self.remove(member).stop();
    }

    /// Does one step of a rolling restart: stops a node, starts it, and waits until the cluster has settled.
    #[track_caller]
    pub fn restart(&mut self, member: u8) {
        self.stop(member);
        self.start(member);
        self.settled();
    }

    /// Waits until the running nodes [have settled](Network::until_settled).
    #[track_caller]
    pub fn settled(&self) {
        self.until_settled(self.running());
    }

    /// Waits until a lost member has no vote, and the other nodes have settled without it.
    #[track_caller]
    pub fn voted_out(&self, lost: u8) {
        let others = || self.running().filter(|member| *member != lost);
        for member in others() {
            self.until_member(member, lost, |summary| !summary.has_vote);
        }
        self.until_settled(others());
    }

    /// Returns the sum of a [metric](Network::metric) over the running nodes. Panics if no node has the metric.
    #[track_caller]
    pub fn total(&self, name: &str) -> u64 {
        let values: Vec<u64> = self.running().filter_map(|member| self.metric(member, name)).collect();
        assert!(!values.is_empty(), "there is no metric {name}");
        values.iter().sum()
    }

    /// Makes host name lookups time out from now on, as with a DNS server whose machine is down.
    pub fn lose_names(&self) {
        self.names.as_ref().expect("the members have no host names").lose();
    }
}

impl Deref for Cluster {
    type Target = Network;

    fn deref(&self) -> &Network {
        &self.network
    }
}

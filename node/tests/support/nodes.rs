//! Nodes in processes of their own, of which any may be killed, missing or cut off.

use std::{
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use mizuya_wire::{
    admin::{MemberState, StatusReply},
    settings::{Environment, Settings},
};
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::{
    Place,
    client::{Answer, Client},
    process::{NameService, Process},
};

/// Nodes wait at most 30 s for a silent member.
const LIMIT: Duration = Duration::from_mins(1);

/// Nodes of one cluster, of which any may be missing.
pub struct Nodes {
    pub place: Place,
    members: u8,
    volumes: Option<tempfile::TempDir>,
    names: Option<NameService>,
    processes: Vec<Option<Process>>,
    change: Box<dyn Fn(Settings) -> Settings + Send + Sync>,
}

impl Nodes {
    pub fn new(members: u8) -> Self {
        super::log();
        let processes = (0..=members).map(|_| None).collect();
        Self {
            place: Place::new(),
            members,
            volumes: None,
            names: None,
            processes,
            change: Box::new(|settings| settings),
        }
    }

    /// Creates nodes that find each other by host name.
    pub fn with_host_names(members: u8) -> Self {
        let place = Place::with_host_names();
        let names = NameService::new(&place, members);
        Self { place, names: Some(names), ..Self::new(members) }
    }

    pub fn with_volumes(members: u8) -> Self {
        Self { volumes: Some(tempfile::tempdir().unwrap()), ..Self::new(members) }
    }

    /// Applies `change` to each node's settings.
    pub fn with(self, change: impl Fn(Settings) -> Settings + Send + Sync + 'static) -> Self {
        Self { change: Box::new(change), ..self }
    }

    /// Uses the `wan` timeouts, for tests that load the machine so much that `local` nodes would declare each other
    /// down.
    pub fn patient(self) -> Self {
        let change = self.change;
        Self {
            change: Box::new(move |settings| Settings { environment: Environment::Wan, ..change(settings) }),
            ..self
        }
    }

    pub fn volume(&self, member: u8) -> Option<std::path::PathBuf> {
        self.volumes.as_ref().map(|volumes| volumes.path().join(member.to_string()))
    }

    pub fn start(&mut self, member: u8) {
        let data_dir = self.volume(member).map(|folder| folder.to_string_lossy().into_owned());
        let settings =
            Settings { data_dir, leave_timeout: Duration::from_secs(5), ..self.place.settings(member, self.members) };
        let settings = (self.change)(settings);
        let process = match &self.names {
            Some(names) => Process::start_with_names_of(names, &settings),
            None => Process::start_in_group(&settings, Stdio::inherit(), group(member)),
        };
        self.processes[usize::from(member)] = Some(process);
    }

    /// Starts all nodes, and waits until every partition has all its copies.
    pub async fn started(mut self) -> Self {
        (1..=self.members).for_each(|member| self.start(member));
        self.whole(1, usize::from(self.members)).await;
        self
    }

    pub async fn whole(&self, member: u8, running: usize) {
        let active = i32::from(MemberState::Active);
        self.until(member, "whole", |status| {
            status.ready
                && status.members.iter().filter(|member| member.state == active).count() == running
                && status.partitions_under_replicated + status.partitions_unavailable == 0
        })
        .await;
    }

    pub async fn until(&self, member: u8, what: &str, wanted: impl Fn(&StatusReply) -> bool) {
        self.place.until_within(LIMIT, member, what, wanted).await;
    }

    /// Waits until a lost member has no vote any more, and others have its copies.
    pub async fn voted_out(&self, lost: u8) {
        let name = self.place.name(lost);
        self.until(1, "without it", |status| {
            status.partitions_under_replicated == 0
                && status.members.iter().any(|member| member.name == name && !member.has_vote)
        })
        .await;
    }

    /// The most bytes that were ever resident in any of the running processes.
    pub fn peak_memory(&self) -> u64 {
        self.processes.iter().flatten().map(Process::peak_memory).max().unwrap_or_default()
    }

    /// Kills a node without a handover, as when its machine is lost.
    pub fn kill(&mut self, member: u8) {
        self.processes[usize::from(member)].take().expect("it runs").kill();
    }

    /// Stops a process, so that it answers nothing while its connections stay open.
    pub fn freeze(&self, member: u8) {
        self.processes[usize::from(member)].as_ref().unwrap().freeze();
    }

    pub fn terminate(&self, member: u8) {
        self.processes[usize::from(member)].as_ref().expect("it runs").signal(Signal::SIGTERM);
    }

    pub async fn ended(&mut self, member: u8) {
        self.processes[usize::from(member)].as_mut().expect("it was started").ended().await;
    }

    /// Acts as a supervisor: restarts a node that exits because its cluster has continued without it.
    pub async fn restarted_by_itself(&mut self, member: u8) {
        self.ended(member).await;
        self.start(member);
    }

    /// Makes host name lookups fail from now on.
    pub fn lose_names(&self) {
        self.names.as_ref().expect("they have host names").lose();
    }

    pub fn client(&self, member: u8) -> Client {
        Client::open(self.place.address(member, 3320))
    }

    pub fn fill(&self, member: u8, keys: std::ops::Range<usize>) {
        let mut client = self.client(member);
        for key in keys {
            let (key, value) = (format!("key-{key}"), format!("value-{key}"));
            assert_eq!(client.call(&[b"SET", key.as_bytes(), value.as_bytes()]), Answer::Line("+OK"), "{key}");
        }
    }

    /// Waits until the node answers for every key. Returns how many it has, and prints how long that took.
    pub async fn keys(&self, member: u8, keys: usize) -> usize {
        let began = Instant::now();
        let mut waits = true;
        while waits {
            assert!(began.elapsed() < LIMIT, "node {member} doesn't answer");
            sleep(Duration::from_millis(50)).await;
            waits = self.found(member, keys).is_none();
        }
        let found = self.found(member, keys).expect("it has just answered");
        println!("{found} of {keys} keys, first answer after {:?}", began.elapsed());
        found
    }

    /// Counts the keys that a node finds. Returns `None` if it refuses the connection or any read.
    pub fn found(&self, member: u8, keys: usize) -> Option<usize> {
        let address = self.place.address(member, 3320);
        std::net::TcpStream::connect(address).ok()?;
        let mut client = Client::open(address);
        let mut found = 0;
        for key in 0..keys {
            match client.call(&[b"GET", format!("key-{key}").as_bytes()]) {
                Answer::Value(_) => found += 1,
                Answer::Line("$-1" | "_") => {}
                Answer::Line(_) => return None,
            }
        }
        Some(found)
    }
}

/// A network split between one node and some others, in both directions. It ends when dropped.
pub struct Cut(Vec<(u32, String)>);

impl Cut {
    /// Returns `None` if this process may not change the firewall rules.
    pub fn between(place: &Place, one: u8, others: &[u8]) -> Option<Self> {
        let directions =
            others.iter().flat_map(|other| [(group(one), place.name(*other)), (group(*other), place.name(one))]);
        let cut = Self(directions.collect());
        cut.0.iter().all(|(from, to)| Self::rule("-I", *from, to)).then_some(cut)
    }

    fn rule(action: &str, from: u32, to: &str) -> bool {
        let from = from.to_string();
        let rule = ["-w", action, "OUTPUT", "-m", "owner", "--gid-owner", &from, "-d", to, "-j", "DROP"];
        Command::new("iptables").args(rule).status().is_ok_and(|status| status.success())
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        for (from, to) in &self.0 {
            Self::rule("-D", *from, to);
        }
    }
}

/// The user group of a node's process. On loopback, packets don't show which node has sent them.
fn group(member: u8) -> u32 {
    if nix::unistd::geteuid().is_root() { 51_000 + u32::from(member) } else { nix::unistd::getgid().as_raw() }
}

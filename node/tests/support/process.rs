//! A node in a process of its own, to be killed.

use std::{
    fs,
    net::{SocketAddr, UdpSocket},
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use mizuya_wire::{
    admin::{StatusReply, StatusRequest},
    settings::{Environment, Mode, Settings},
};
use nix::{sys::signal::Signal, unistd::Pid};
use tokio::time::sleep;

use super::{LIMIT, Place, cgroup::Cgroup};

const NODE: &str = env!("CARGO_BIN_EXE_mizuya-node");
const THREADS: [&str; 2] = ["--threads", "2"];

/// Resolves host names for node processes until `lose` is called. After that, queries time out, as with a DNS server
/// whose machine is down.
pub struct NameService {
    folder: tempfile::TempDir,
    _silent: UdpSocket,
}

impl NameService {
    pub fn new(place: &Place, members: u8) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let silent = UdpSocket::bind(place.address(53, 53)).unwrap();
        let hosts = (1..=members).map(|member| format!("{} {}", place.ip(member), place.name(member)));
        let hosts = hosts.collect::<Vec<_>>().join("\n");
        fs::write(folder.path().join("hosts"), hosts).unwrap();
        fs::write(folder.path().join("resolv.conf"), format!("nameserver {}\n", place.ip(53))).unwrap();
        Self { folder, _silent: silent }
    }

    pub fn lose(&self) {
        fs::write(self.folder.path().join("hosts"), "").unwrap();
    }
}

/// A running process; it is killed when it is dropped.
pub struct Process {
    child: Child,
}

/// Writes a file with the settings that have no flag, or that a running node reloads.
pub fn settings_file(settings: &Settings) -> PathBuf {
    let name = settings.name.as_deref().unwrap();
    let key = settings.data_key.as_ref().map(|key| format!("data_key: {key}\n")).unwrap_or_default();
    let isolation = serde_json::json!(settings.isolation);
    let maps = serde_json::json!(settings.maps);
    let max_memory = settings.max_memory.map(|bytes| format!("max_memory: {bytes}\n")).unwrap_or_default();
    let interval = settings.snapshot_interval.as_millis();
    let eviction = serde_json::json!(settings.eviction);
    let sizing = serde_json::json!(settings.sizing);
    let limit = settings.memory_limit.map(|bytes| format!("memory_limit: {bytes}\n")).unwrap_or_default();
    let text = format!(
        "snapshot_interval: {interval}ms\nsizing: {sizing}\neviction: {eviction}\nisolation: {isolation}\nmaps: {maps}\n{key}{max_memory}{limit}"
    );
    let file = PathBuf::from(settings.security.dir.as_deref().unwrap()).join(format!("{name}.yaml"));
    fs::write(&file, text).unwrap();
    file
}

impl Process {
    pub fn start(settings: &Settings) -> Self {
        Self::start_with(settings, Stdio::inherit())
    }

    /// Starts a node that logs to `log`.
    pub fn start_with(settings: &Settings, log: Stdio) -> Self {
        Self::start_in_group(settings, log, nix::unistd::getgid().as_raw())
    }

    /// Starts a node in its own user group, which distinguishes its packets from other nodes'.
    pub fn start_in_group(settings: &Settings, log: Stdio, group: u32) -> Self {
        let mut command = Command::new(NODE);
        command.args(THREADS);
        Self::spawn(command, settings, log, group)
    }

    /// Starts a node as a pod with a request of 2 CPUs does.
    pub fn start_in_cgroup(settings: &Settings, cgroup: &Cgroup) -> Self {
        let mut command = cgroup.command(NODE);
        command.env("MIZUYA_CPUS", "2");
        Self::spawn(command, settings, Stdio::inherit(), nix::unistd::getgid().as_raw())
    }

    /// Looks names up in files of its own instead of `/etc/hosts` and `/etc/resolv.conf`. Needs root.
    pub fn start_with_names_of(names: &NameService, settings: &Settings) -> Self {
        let script =
            "mount --bind \"$0/hosts\" /etc/hosts && mount --bind \"$0/resolv.conf\" /etc/resolv.conf && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).arg(names.folder.path()).arg(NODE).args(THREADS);
        Self::spawn(command, settings, Stdio::inherit(), nix::unistd::getgid().as_raw())
    }

    fn spawn(mut command: Command, settings: &Settings, log: Stdio, group: u32) -> Self {
        let environment = match settings.environment {
            Environment::Local => "local",
            Environment::Lan => "lan",
            Environment::Wan => "wan",
        };
        let mode = if settings.mode == Mode::Single { "single" } else { "ha" };
        let flags = [
            ("--mode", mode.to_owned()),
            ("--name", settings.name.clone().unwrap()),
            ("--bind-addr", settings.bind_addr.to_string()),
            ("--http-addr", settings.http_addr.to_string()),
            ("--environment", environment.to_owned()),
            ("--replica-count", settings.replica_count.to_string()),
            ("--partitions", settings.partitions.to_string()),
            ("--near-cache-ttl", format!("{}ms", settings.near_cache_ttl.as_millis())),
            ("--bootstrap-timeout", format!("{}ms", settings.bootstrap_timeout.as_millis())),
            ("--leave-timeout", format!("{}ms", settings.leave_timeout.as_millis())),
            ("--security-dir", settings.security.dir.clone().unwrap()),
            ("--log", std::env::var("MIZUYA_TEST_LOG").unwrap_or_else(|_| "error".to_owned())),
        ];
        let peers = settings.peers.iter().flat_map(|peer| ["--peer".to_owned(), peer.clone()]);
        let volume = settings.data_dir.iter().flat_map(|folder| ["--data-dir".to_owned(), folder.clone()]);
        let child = command
            .arg("--config")
            .arg(settings_file(settings))
            .args(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).chain(peers).chain(volume))
            .env_remove("KUBERNETES_SERVICE_HOST")
            .stdin(Stdio::null())
            .stderr(log)
            .gid(group)
            .spawn()
            .unwrap();
        Self { child }
    }

    /// Starts a node in single mode, with a hard limit of `files` open files and a soft limit of 64.
    pub fn with_open_files(client: SocketAddr, http: SocketAddr, files: usize) -> Self {
        let script = format!("ulimit -Sn 64 && ulimit -Hn {files} && exec \"$0\" \"$@\"");
        let child = Command::new("sh")
            .args(["-c", &script, NODE, "--mode", "single", "--max-memory", "64Mi"])
            .args(["--bind-addr", &client.to_string(), "--http-addr", &http.to_string(), "--log", "error"])
            .env_remove("KUBERNETES_SERVICE_HOST")
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        Self { child }
    }

    pub fn signal(&self, signal: Signal) {
        nix::sys::signal::kill(Pid::from_raw(self.child.id() as i32), signal).unwrap();
    }

    /// Sends SIGSTOP, and returns when all threads have stopped.
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
        let is_stopped = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("stat")).map_or(true, |stat| stat.contains(") T "))
        };
        let began = Instant::now();
        while !fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap().flatten().all(is_stopped) {
            assert!(began.elapsed() < LIMIT, "the process does not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns the CPU time of all its threads.
    pub fn cpu(&self) -> Duration {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap().flatten();
        let of = |thread: fs::DirEntry| {
            let figures = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            figures.split(' ').next().and_then(|text| text.parse::<u64>().ok()).unwrap_or(0)
        };
        Duration::from_nanos(threads.map(of).sum())
    }

    /// The most bytes that were ever resident.
    pub fn peak_memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// Counts the threads that serve connections.
    pub fn connection_threads(&self) -> usize {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap().flatten();
        let names = threads.filter_map(|thread| fs::read_to_string(thread.path().join("comm")).ok());
        names.filter(|name| name.starts_with("connections-")).count()
    }

    /// Waits until the process exits.
    pub async fn ended(&mut self) -> ExitStatus {
        let began = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(began.elapsed() < LIMIT, "the process does not end");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Sends SIGTERM, and waits for a graceful shutdown.
    pub async fn stop(mut self) {
        self.signal(Signal::SIGTERM);
        assert!(self.ended().await.success());
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Place {
    /// Waits until a member's admin status satisfies `wanted`.
    pub async fn until(&self, member: u8, what: &str, wanted: impl Fn(&StatusReply) -> bool) -> StatusReply {
        self.until_within(LIMIT, member, what, wanted).await
    }

    pub async fn until_within(
        &self,
        limit: Duration,
        member: u8,
        what: &str,
        wanted: impl Fn(&StatusReply) -> bool,
    ) -> StatusReply {
        let began = Instant::now();
        loop {
            let status = match self.try_admin(member).await {
                Ok(mut admin) => admin.status(StatusRequest {}).await.map(tonic::Response::into_inner).ok(),
                Err(_) => None,
            };
            match status {
                Some(status) if wanted(&status) => return status,
                status => assert!(began.elapsed() < limit, "not {what}: {status:#?}"),
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

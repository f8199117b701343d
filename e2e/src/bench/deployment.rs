//! The command lines and configuration files of a server's processes. Each process has its own address, and all use
//! the same port.

use super::{
    hosts::{Hosts, ZONES},
    server_kind::ServerKind,
    workload::Workload,
};
use anyhow::{Context, Result, bail, ensure};
use mizuya_settings::ReadFrom;
use std::{
    ffi::OsStr,
    fmt::Write,
    fs,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};
use tempfile::TempDir;

/// The processes of a server, before they are started.
#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) kind: ServerKind,
    hosts: Hosts,
    pub(super) commands: Vec<Command>,
    /// One more node of a Mizuya cluster, which may be started later.
    pub(super) spare_node: Option<SpareNode>,
    /// Where clients connect.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) replication: Replication,
    /// Holds certificates and configuration files.
    pub(super) folder: TempDir,
}

#[derive(Debug)]
pub(super) struct SpareNode {
    pub(super) address: SocketAddr,
    pub(super) command: Command,
}

/// The replication of Redis or Valkey, which has to work before a measurement starts. Empty for other servers.
#[derive(Debug, Default)]
pub(super) struct Replication {
    pub(super) primaries: Vec<SocketAddr>,
    pub(super) replicas_per_primary: usize,
    /// The processes that have to be joined to a cluster, primaries first.
    pub(super) cluster_members: Vec<SocketAddr>,
}

impl Deployment {
    /// Plans the processes that the workload needs. `node` is the path of `mizuya-node`.
    pub(super) fn new(kind: ServerKind, node: &Path, workload: &Workload) -> Result<Self> {
        let port = free_port()?;
        let mut deployment = Self {
            kind,
            hosts: workload.hosts,
            commands: Vec::new(),
            spare_node: None,
            addresses: vec![SocketAddr::from((workload.hosts.ip(0), port))],
            replication: Replication::default(),
            folder: tempfile::tempdir()?,
        };
        match kind {
            ServerKind::Mizuya | ServerKind::MizuyaBefore | ServerKind::MizuyaOneThread => {
                deployment.add_mizuya(node, workload)?;
            }
            ServerKind::Redis | ServerKind::Valkey if workload.knows_slots => deployment.add_redis_cluster(workload)?,
            ServerKind::Redis | ServerKind::Valkey => {
                deployment.add_redis(kind, workload)?;
            }
            ServerKind::HaProxy => deployment.add_haproxy(workload)?,
            ServerKind::Twemproxy => deployment.add_twemproxy(workload)?,
            ServerKind::Memcached => deployment.add_memcached(workload)?,
            ServerKind::Baseline => deployment.add_baseline(workload)?,
        }
        Ok(deployment)
    }

    /// The address of the process that is added next.
    fn next_address(&self) -> SocketAddr {
        self.address_of(self.commands.len())
    }

    /// The addresses of the `count` processes that are added next.
    fn next_addresses(&self, count: usize) -> Vec<SocketAddr> {
        (0..count).map(|index| self.address_of(self.commands.len() + index)).collect()
    }

    fn address_of(&self, process: usize) -> SocketAddr {
        SocketAddr::from((self.hosts.ip(process), self.addresses[0].port()))
    }

    /// Starts the command line of a process, in its zone if there are zones.
    fn command_of(&self, process: usize, program: impl AsRef<OsStr>) -> Command {
        let Some(zone) = self.hosts.zone(process) else { return Command::new(program) };
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{zone}")).arg(program);
        command
    }

    fn add(&mut self, program: impl AsRef<OsStr>) -> &mut Command {
        let index = self.commands.len();
        self.commands.push(self.command_of(index, program));
        &mut self.commands[index]
    }

    /// As in production, the connections and the gossip between nodes are encrypted.
    fn add_mizuya(&mut self, node: &Path, workload: &Workload) -> Result<()> {
        let http = free_port()?;
        let with_spare = self.next_addresses(workload.nodes + 1);
        self.addresses = self.next_addresses(workload.nodes);
        if workload.nodes > 1 {
            create_secrets(node, &with_spare, self.folder.path())?;
        }
        for (index, address) in with_spare.into_iter().enumerate() {
            let mut command = self.command_of(index, node);
            command.args(self.hosts.zone(index).into_iter().flat_map(|zone| ["--zone", zone]));
            command.args(["--mode", "ha", "--name", &address.ip().to_string(), "--log", "error"]);
            command.args(["--bind-addr", &address.to_string(), "--http-addr", &format!("{}:{http}", address.ip())]);
            command.args(["--max-memory", &workload.limit.to_string()]);
            // For `CLUSTER SLOTS`. A build for `BEFORE` that lacks the flag ignores the variable.
            command.env("MIZUYA_REDIS_CLUSTER", "yes");
            if workload.nodes == 1 {
                command.args(["--insecure", "--replica-count", "1", "--bootstrap-timeout", "100ms"]);
            } else {
                // A node that joined late would still receive partitions during the measurement.
                command.args(["--bootstrap-timeout", "60s", "--replica-count", &workload.copies.to_string()]);
                command.arg("--security-dir").arg(self.folder.path());
                for peer in &self.addresses {
                    command.args(["--peer", &format!("{}:{}", peer.ip(), peer.port() + 2)]);
                }
            }
            if workload.read_from == ReadFrom::Nearest {
                // The node checks the file before it applies the flags.
                let settings = format!("{{read_from: nearest, replica_count: {}}}", workload.copies);
                command.arg("--config").arg(self.write_file("settings.yaml", &settings)?);
            } else if workload.compresses {
                command.arg("--config").arg(self.write_file("settings.yaml", "maps: [{rules: [{compress: true}]}]")?);
            }
            if self.kind == ServerKind::MizuyaOneThread {
                command.args(["--threads", "1"]);
            }
            if index < workload.nodes {
                self.commands.push(command);
            } else if workload.nodes > 1 {
                self.spare_node = Some(SpareNode { address, command });
            }
        }
        Ok(())
    }

    /// Adds one process of Redis or Valkey.
    fn add_redis(&mut self, kind: ServerKind, workload: &Workload) -> Result<&mut Command> {
        let address = self.next_address();
        let ip = address.ip().to_string();
        let folder = self.folder.path().to_owned();
        let command = self.add(installed(kind)?);
        command.args(["--port", &address.port().to_string(), "--bind", &ip, "--save", "", "--appendonly", "no"]);
        command.args(["--maxmemory", &workload.limit.to_string(), "--maxmemory-policy", "allkeys-lru"]);
        command.args(["--repl-diskless-sync-delay", "0", "--dbfilename", &format!("{ip}.rdb")]);
        // Protected mode would refuse clients from other zones.
        Ok(command.args(["--protected-mode", "no", "--dir"]).arg(folder))
    }

    fn add_redis_cluster(&mut self, workload: &Workload) -> Result<()> {
        let members = self.next_addresses(2 * workload.nodes);
        for member in &members {
            let ip = member.ip().to_string();
            let command = self.add_redis(self.kind, workload)?;
            command.args(["--cluster-enabled", "yes", "--cluster-announce-ip", &ip]);
            command.args(["--cluster-config-file", &format!("{ip}.conf")]);
        }
        self.addresses = members[..workload.nodes].to_vec();
        self.replication =
            Replication { primaries: self.addresses.clone(), replicas_per_primary: 1, cluster_members: members };
        Ok(())
    }

    /// Adds a primary and its replicas behind a proxy, and returns the primary's address.
    fn add_shard(&mut self, replicas: usize, workload: &Workload) -> Result<SocketAddr> {
        let backend = ServerKind::proxy_backend();
        let primary = self.next_address();
        self.add_redis(backend, workload)?;
        for _ in 0..replicas {
            let replica = self.add_redis(backend, workload)?;
            replica.args(["--replicaof", &primary.ip().to_string(), &primary.port().to_string()]);
        }
        self.replication.primaries.push(primary);
        self.replication.replicas_per_primary = replicas;
        Ok(primary)
    }

    /// With zones, each gets a proxy, so that no command crosses more than one.
    fn add_haproxy(&mut self, workload: &Workload) -> Result<()> {
        let primary = self.add_shard(workload.copies - 1, workload)?;
        self.addresses = self.next_addresses(if self.hosts == Hosts::Zones { ZONES.len() } else { 1 });
        for address in self.addresses.clone() {
            let configuration = format!(
                "global
                   nbthread 1
                   maxconn 1000
                 listen cache
                   bind {address}
                   mode tcp
                   timeout connect 5s
                   timeout client 1h
                   timeout server 1h
                   server primary {primary}\n"
            );
            let file = self.write_file(&format!("haproxy-{}.cfg", address.ip()), &configuration)?;
            self.add(installed(self.kind)?).arg("-f").arg(file);
        }
        Ok(())
    }

    fn add_twemproxy(&mut self, workload: &Workload) -> Result<()> {
        let mut servers = String::new();
        for _ in 0..workload.nodes {
            writeln!(servers, "    - {}:1", self.add_shard(1, workload)?)?;
        }
        let address = self.next_address();
        // The default hash function gives keys that differ only in their last digits to the same server.
        let configuration =
            format!("cache:\n  listen: {address}\n  redis: true\n  hash: murmur\n  servers:\n{servers}");
        let file = self.write_file("twemproxy.yml", &configuration)?;
        let stats_port = free_port()?.to_string();
        let command = self.add(installed(self.kind)?);
        command.arg("--conf-file").arg(&file).arg("--pid-file").arg(file.with_extension("pid"));
        command.args(["--output", "/dev/null", "--stats-addr", "127.0.0.1", "--stats-port", &stats_port]);
        self.addresses = vec![address];
        Ok(())
    }

    fn add_memcached(&mut self, workload: &Workload) -> Result<()> {
        let address = self.next_address();
        let command = self.add(installed(self.kind)?);
        command.args(["-p", &address.port().to_string(), "-l", &address.ip().to_string(), "-t", "1", "-u", "nobody"]);
        command.args(["-m", &(workload.limit >> 20).to_string(), "-I", "4m"]);
        Ok(())
    }

    fn add_baseline(&mut self, workload: &Workload) -> Result<()> {
        let address = self.next_address();
        let (requests, replies) = workload.batch_bytes(ServerKind::Baseline);
        let command = self.add(std::env::current_exe().context("can't find this program")?);
        command.args(["baseline", "--address", &address.to_string()]);
        command.args(["--requests", &requests.to_string(), "--replies", &replies.to_string()]);
        Ok(())
    }

    fn write_file(&self, name: &str, text: &str) -> Result<PathBuf> {
        let file = self.folder.path().join(name);
        fs::write(&file, text).with_context(|| format!("can't write {}", file.display()))?;
        Ok(file)
    }
}

fn installed(kind: ServerKind) -> Result<&'static str> {
    kind.program().with_context(|| format!("{kind} is not a program in $PATH"))
}

/// Finds a free port whose peer ports are free too: the port + 2 for Mizuya, and the port + 10,000 for Redis' cluster
/// bus.
fn free_port() -> Result<u16> {
    for _ in 0..100 {
        let port = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0))?.local_addr()?.port();
        let is_free = |port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).is_ok();
        if port < u16::MAX - 10_000 && is_free(port + 2) && is_free(port + 10_000) {
            return Ok(port);
        }
    }
    bail!("no free port")
}

fn create_secrets(node: &Path, addresses: &[SocketAddr], folder: &Path) -> Result<()> {
    let mut command = Command::new(node);
    command.arg("init-secrets");
    for address in addresses {
        command.args(["--name", &address.ip().to_string()]);
    }
    let created = command.arg(folder).stdout(Stdio::null()).status().context("can't create certificates")?;
    ensure!(created.success(), "can't create certificates: {created}");
    Ok(())
}

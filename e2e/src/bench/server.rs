//! A server that is measured: one process, or several if it is a cluster.

use super::server_kind::ServerKind;
use super::workload::{self, Keys, Workload};
use crate::load::connection::{Connection, Reply};
use crate::testbed::Wait;
use anyhow::{Context, Result, bail, ensure};
use redis_protocol::redis_keyslot;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpStream;

/// How long a server may take to answer after its start.
const START_LIMIT: Duration = Duration::from_secs(20);

/// A running server. Its processes are killed when this is dropped.
#[derive(Debug)]
pub(super) struct Server {
    kind: ServerKind,
    /// One for each node.
    processes: Vec<Child>,
    /// Where they accept clients.
    pub(super) addresses: Vec<SocketAddr>,
    /// The folder with a cluster's certificates or configuration. It is deleted when this is dropped.
    _folder: Option<TempDir>,
}

impl Drop for Server {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Server {
    /// Starts the processes that the workload needs. `node` is the path of `mizuya-node`.
    pub(super) fn spawn(kind: ServerKind, node: &Path, workload: &Workload) -> Result<Self> {
        let port = free_port()?;
        let http = free_port()?;
        let nodes = match kind {
            ServerKind::Mizuya => workload.nodes,
            // Each primary has a replica.
            _ if workload.knows_slots => 2 * workload.nodes,
            _ => 1,
        };
        let addresses: Vec<SocketAddr> =
            (1..=nodes as u8).map(|node| SocketAddr::from((Ipv4Addr::new(127, 0, 0, node), port))).collect();
        let folder = match kind {
            ServerKind::Mizuya if nodes > 1 => Some(secrets(node, &addresses)?),
            _ if nodes > 1 => Some(tempfile::tempdir()?),
            _ => None,
        };
        let commands: Vec<Command> = match kind {
            ServerKind::Mizuya | ServerKind::MizuyaOneThread => {
                let command = |address: &SocketAddr| mizuya(node, *address, http, workload.limit);
                match &folder {
                    None => addresses.iter().map(|address| alone(command(address))).collect(),
                    Some(secrets) => {
                        let member = |address| member(command(address), &addresses, secrets.path(), workload.copies);
                        addresses.iter().map(member).collect()
                    }
                }
            }
            ServerKind::Redis | ServerKind::Valkey => {
                let command = |address| redis(kind, address, workload.limit, folder.as_ref().map(TempDir::path));
                addresses.iter().map(command).collect()
            }
            ServerKind::Memcached => vec![memcached(port, workload.limit)],
            ServerKind::Baseline => vec![baseline(addresses[0], workload)?],
        };
        let mut server = Self { kind, processes: Vec::new(), addresses, _folder: folder };
        for mut command in commands {
            if kind == ServerKind::MizuyaOneThread {
                command.args(["--threads", "1"]);
            }
            let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            server.processes.push(process.with_context(|| format!("can't start {kind}"))?);
        }
        Ok(server)
    }

    pub(super) async fn wait_until_ready(&self) -> Result<()> {
        for address in &self.addresses {
            let answers = async || Ok(answers(self.kind, *address).await.then_some(()));
            Wait::new(&format!("{} to answer at {address}", self.kind), START_LIMIT).by_polling(answers).await?;
        }
        Ok(())
    }

    /// Makes a cluster of Redis servers that run but don't know each other. The second half become replicas.
    pub(super) async fn form_cluster(&self) -> Result<()> {
        for address in &self.addresses {
            let listens = async || Ok(TcpStream::connect(address).await.ok());
            Wait::new(&format!("{} to listen at {address}", self.kind), START_LIMIT).by_polling(listens).await?;
        }
        let addresses = self.addresses.iter().map(SocketAddr::to_string);
        let mut command = tokio::process::Command::new(format!("{}-cli", self.kind));
        command.args(["--cluster", "create"]).args(addresses).args(["--cluster-replicas", "1", "--cluster-yes"]);
        let created = command.output().await?;
        ensure!(created.status.success(), "can't form a cluster: {}", String::from_utf8_lossy(&created.stdout));
        for address in &self.addresses[..self.addresses.len() / 2] {
            let reply = Connection::open(*address).await?.call(&["WAIT", "1", "10000"]).await?;
            ensure!(reply != Reply::Integer(0), "the primary {address} has no replica");
        }
        Ok(())
    }

    /// CPU time of all its processes.
    pub(super) fn cpu(&self) -> Result<Duration> {
        (0..self.processes.len()).map(|node| self.cpu_of(node)).sum()
    }

    /// CPU time of one node, from the scheduler's statistics of its threads.
    pub(super) fn cpu_of(&self, node: usize) -> Result<Duration> {
        let mut sum = 0;
        for thread in fs::read_dir(format!("/proc/{}/task", self.processes[node].id()))?.flatten() {
            let statistics = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
            sum += statistics.split(' ').next().and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        }
        Ok(Duration::from_nanos(sum))
    }

    /// Those of the keys whose primary is this node, according to `CLUSTER SLOTS`. There may be none.
    pub(super) async fn keys_of(&self, node: usize, keys: &Keys) -> Result<Keys> {
        let name = self.addresses[node].ip().to_string();
        let Reply::Array(rows) = Connection::open(self.addresses[node]).await?.call(&["CLUSTER", "SLOTS"]).await?
        else {
            bail!("CLUSTER SLOTS returned no array");
        };
        let own: Vec<RangeInclusive<i64>> = rows.iter().filter_map(|row| slots_of(row, &name)).collect();
        let is_own = |number: &u64| {
            let slot = redis_keyslot(&workload::key(*number)).into();
            own.iter().any(|slots| slots.contains(&slot))
        };
        let chosen: Vec<u64> = (0..keys.count()).map(|index| keys.at(index)).filter(is_own).collect();
        Ok(Keys::Chosen(chosen.into()))
    }

    /// Bytes of resident memory of all its processes.
    pub(super) fn memory(&self) -> Result<u64> {
        let mut sum = 0;
        for process in &self.processes {
            let status = fs::read_to_string(format!("/proc/{}/status", process.id()))?;
            let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
            sum += line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024;
        }
        Ok(sum)
    }
}

/// The slots of one row of `CLUSTER SLOTS`, if its first node has this name.
fn slots_of(row: &Reply, name: &str) -> Option<RangeInclusive<i64>> {
    let Reply::Array(row) = row else { return None };
    let [Reply::Integer(first), Reply::Integer(last), Reply::Array(primary), ..] = row.as_slice() else { return None };
    let Some(Reply::BulkString(found)) = primary.first() else { return None };
    (found.as_ref() == name.as_bytes()).then_some(*first..=*last)
}

async fn answers(kind: ServerKind, address: SocketAddr) -> bool {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let (command, expected): (&[u8], &[u8]) =
        if kind.is_resp() { (b"SET ready 1\r\n", b"+OK") } else { (b"version\r\n", b"VER") };
    let Ok(mut stream) = TcpStream::connect(address).await else { return false };
    if kind == ServerKind::Baseline {
        return true;
    }
    let mut reply = [0; 3];
    // A node of a Redis cluster that has formed may say that another one has the key: `MOVED`.
    let is_answered = |reply: &[u8]| reply == expected || reply == b"-MO";
    stream.write_all(command).await.is_ok() && stream.read_exact(&mut reply).await.is_ok() && is_answered(&reply)
}

/// A port that is free together with the port + 2, which Mizuya uses for its peers. Redis uses the port + 10,000 for them.
fn free_port() -> Result<u16> {
    for _ in 0..100 {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        if port < u16::MAX - 10_000 && TcpListener::bind((Ipv4Addr::LOCALHOST, port + 2)).is_ok() {
            return Ok(port);
        }
    }
    bail!("no free port")
}

/// A Mizuya node, named after its address.
fn mizuya(node: &Path, address: SocketAddr, http: u16, limit: u64) -> Command {
    let mut command = Command::new(node);
    command.args(["--mode", "ha", "--name", &address.ip().to_string(), "--log", "error"]);
    command.args(["--bind-addr", &address.to_string(), "--http-addr", &format!("{}:{http}", address.ip())]);
    command.args(["--max-memory", &limit.to_string()]);
    command
}

/// A single node, with one copy of each key.
fn alone(mut command: Command) -> Command {
    command.args(["--insecure", "--replica-count", "1", "--bootstrap-timeout", "100ms"]);
    command
}

/// A node of a cluster. As in production, its connections and gossip are encrypted.
fn member(mut command: Command, addresses: &[SocketAddr], secrets: &Path, copies: usize) -> Command {
    command.args(["--replica-count", &copies.to_string(), "--security-dir"]).arg(secrets);
    for address in addresses {
        command.args(["--peer", &format!("{}:{}", address.ip(), address.port() + 2)]);
    }
    command
}

fn secrets(node: &Path, addresses: &[SocketAddr]) -> Result<TempDir> {
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(node);
    command.arg("init-secrets");
    for address in addresses {
        command.args(["--name", &address.ip().to_string()]);
    }
    let created = command.arg(folder.path()).stdout(Stdio::null()).status().context("can't create certificates")?;
    ensure!(created.success(), "can't create certificates: {created}");
    Ok(folder)
}

/// Redis or Valkey. `cluster`: the folder for its configuration, if it will be a node of a cluster.
fn redis(kind: ServerKind, address: &SocketAddr, limit: u64, cluster: Option<&Path>) -> Command {
    let mut command = Command::new(format!("{kind}-server"));
    let ip = address.ip().to_string();
    let port = address.port();
    command.args(["--port", &port.to_string(), "--bind", &ip, "--save", "", "--appendonly", "no"]);
    command.args(["--maxmemory", &limit.to_string(), "--maxmemory-policy", "allkeys-lru"]);
    if let Some(folder) = cluster {
        command.args(["--cluster-announce-ip", &ip, "--repl-diskless-sync-delay", "0"]);
        command.args(["--cluster-enabled", "yes", "--cluster-config-file", &format!("{ip}.conf"), "--dir"]);
        command.arg(folder);
    }
    command
}

fn baseline(address: SocketAddr, workload: &Workload) -> Result<Command> {
    let (requests, replies) = workload.batch_bytes(ServerKind::Baseline);
    let mut command = Command::new(std::env::current_exe().context("this program has a path")?);
    command.args(["baseline", "--address", &address.to_string()]);
    command.args(["--requests", &requests.to_string(), "--replies", &replies.to_string()]);
    Ok(command)
}

fn memcached(port: u16, limit: u64) -> Command {
    let mut command = Command::new("memcached");
    command.args(["-p", &port.to_string(), "-l", "127.0.0.1", "-t", "1", "-u", "nobody"]);
    command.args(["-m", &(limit >> 20).to_string(), "-I", "4m"]);
    command
}

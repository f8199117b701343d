//! Standalone nodes on loopback addresses. Unlike a pod, a stopped node stays stopped until the test starts it again.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::connection::{Command as RedisCommand, Connection, Reply};
use mizuya_e2e::testbed::Wait;
use mizuya_e2e::testbed::program::built_node;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

const MAX_NODES: u8 = 4;
const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
/// The keys take about three times the memory of three nodes.
const KEYS: f64 = 40_000.0;
const VALUE_BYTES: usize = 8000;
/// Each client sends up to 1,250 reads a second.
const BATCH: usize = 25;
const INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Nodes {
    folder: TempDir,
    processes: BTreeMap<u8, Child>,
}

impl Nodes {
    pub(super) async fn start(count: u8) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let hosts: Vec<_> = (0..MAX_NODES).map(|node| format!("{} shop-{node}\n", ip(node))).collect();
        fs::write(folder.path().join("hosts"), hosts.concat())?;
        let mut nodes = Self { folder, processes: BTreeMap::new() };
        for node in 0..count {
            nodes.start_node(node).await?;
        }
        Ok(nodes)
    }

    pub(super) async fn start_node(&mut self, node: u8) -> Result<()> {
        let settings = json!({
            "mode": "ha",
            "name": format!("shop-{node}"),
            "bind_addr": format!("{}:3320", ip(node)),
            "http_addr": format!("{}:8080", ip(node)),
            "peers": ["shop-0:3322", "shop-1:3322", "shop-2:3322"],
            // With shorter timeouts, nodes on a busy machine would declare each other failed.
            "environment": "wan",
            "replica_count": 2,
            "max_memory": "64Mi",
            "sizing": { "window": "2s" },
            "security": { "insecure": true },
        });
        let file = format!("{node}.yaml");
        fs::write(self.folder.path().join(&file), settings.to_string())?;
        // A mount namespace gives the nodes names without a change of this machine's /etc/hosts.
        let script = r#"mount --bind hosts /etc/hosts && exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script, "sh"]).arg(built_node()?);
        command.args(["--config", &file, "--zone", ZONES[usize::from(node) % ZONES.len()]]);
        // `MIZUYA_TEST_LOG=1` shows the nodes' logs.
        let output = if std::env::var_os("MIZUYA_TEST_LOG").is_some() { Stdio::inherit } else { Stdio::null };
        let mut process =
            command.current_dir(self.folder.path()).stdout(output()).stderr(output()).kill_on_drop(true).spawn()?;
        let listens = async || {
            ensure!(process.try_wait()?.is_none(), "shop-{node} has exited: MIZUYA_TEST_LOG=1 shows why");
            Ok(TcpStream::connect((ip(node), 8080)).await.ok())
        };
        Wait::new("a node's HTTP port", Duration::from_mins(1)).by_polling(listens).await?;
        self.processes.insert(node, process);
        Ok(())
    }

    pub(super) async fn kill(&mut self, node: u8) -> Result<()> {
        Ok(self.processes.remove(&node).context("the node doesn't run")?.kill().await?)
    }

    pub(super) fn signal(&self, node: u8, signal: Signal) -> Result<()> {
        let id = self.processes.get(&node).and_then(Child::id).context("the node doesn't run")?;
        Ok(kill(Pid::from_raw(id as i32), signal)?)
    }
}

fn ip(node: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 91, (std::process::id() % 250) as u8, node + 1)
}

pub(super) fn page_url(node: u8) -> String {
    format!("http://{}:8080/", ip(node))
}

pub(super) fn client_address(node: u8) -> SocketAddr {
    (ip(node), 3320).into()
}

/// Starts a client for each node, which reconnects for as long as its handle lives.
pub(super) fn start_load() -> Vec<AbortOnDropHandle<()>> {
    let client = async |node| {
        let mut retries = interval(Duration::from_millis(200));
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            retries.tick().await;
            let _ = read_and_fill(client_address(node)).await;
        }
    };
    (0..MAX_NODES).map(|node| AbortOnDropHandle::new(tokio::spawn(client(node)))).collect()
}

/// Reads keys by Zipf's law, and writes those that miss.
async fn read_and_fill(address: SocketAddr) -> Result<()> {
    let mut connection = Connection::open(address).await?;
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let get = |_| vec!["GET".to_owned(), format!("product:{:.0}", 20.0 * (KEYS / 20.0).powf(rand::random()))];
        let reads: Vec<RedisCommand> = (0..BATCH).map(get).collect();
        let mut writes = Vec::new();
        let fill = |index: usize, reply| {
            if reply == Reply::Null {
                writes.push(vec!["SET".to_owned(), reads[index][1].clone(), "x".repeat(VALUE_BYTES)]);
            }
        };
        connection.exchange(&reads, fill).await?;
        connection.exchange(&writes, |_, _| ()).await?;
    }
}

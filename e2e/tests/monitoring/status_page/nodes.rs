//! Standalone nodes on loopback addresses. Unlike a pod, a stopped node stays stopped until the test starts it again.

use anyhow::Result;
use mizuya_e2e::load::connection::{Command as RedisCommand, Connection, Reply};
use mizuya_settings::{Settings, Sizing};
use mizuya_testkit::Cluster;
use std::{net::SocketAddr, time::Duration};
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

/// Starts `shop-0`, `shop-1` and `shop-2`.
pub(super) fn start_cluster() -> Cluster {
    let sizing = Sizing { window: Duration::from_secs(2), ..Sizing::default() };
    let change = move |settings| Settings { partitions: 256, sizing, ..settings };
    Cluster::new(3).with_host_names("shop").with_zones(&ZONES).with(change).started()
}

/// Starts a client for each node, which reconnects for as long as its handle lives.
pub(super) fn start_load(cluster: &Cluster) -> Vec<AbortOnDropHandle<()>> {
    let client = async |address| {
        let mut retries = interval(Duration::from_millis(200));
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            retries.tick().await;
            let _ = read_and_fill(address).await;
        }
    };
    (1..=MAX_NODES).map(|member| AbortOnDropHandle::new(tokio::spawn(client(cluster.client_address(member))))).collect()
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

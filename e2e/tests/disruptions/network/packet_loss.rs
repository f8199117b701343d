//! Networks that lose only a part of the packets between a pod and all others.

use anyhow::{Context, Result, bail, ensure};
use mizuya_e2e::load::Load;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::testbed::cache::{CLIENT_PORT, READY_LIMIT, admin, has_condition};
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use mizuya_local_kubernetes::faults::{drop_packets, heal_partitions};
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_mins(5);
/// Seconds of packet loss, unless `CUT_SECONDS` is set. Longer than any timeout of the nodes, so that the test reaches
/// a steady state.
const CUT: u64 = 20;
/// How long the condition `Available` may be out of date.
const CONDITION_LIMIT: Duration = Duration::from_secs(20);
/// The load's group of keys whose primary was the pod that is cut off: see [`Cache::load_options_by_primary`].
const CUT_OFF: usize = 1;

/// Which packets of a pod are lost.
#[derive(Clone, Copy, PartialEq)]
enum Direction {
    Outgoing,
    Both,
}

#[test]
fn network_that_loses_some_packets_makes_no_key_unavailable() {
    scenario("half-cut", LIMIT, async |scenario| {
        let cache = scenario.cache("cut");
        cache.apply(&json!({ "replicas": 3, "replication": { "writeQuorum": 2 } })).await?;
        for (lost, protocol, direction) in [
            ("TCP", "tcp", Direction::Both),
            ("UDP", "udp", Direction::Both),
            ("everything it sends", "all", Direction::Outgoing),
        ] {
            cache.wait_until_ready(READY_LIMIT).await?;
            let load = Load::start(cache.load_options_by_primary(&cache.pod(1)).await?).await?;
            let cut = cut_off(scenario, &cache, &load, protocol, direction).await;
            heal_partitions()?;
            cut?;
            cache.wait_until_ready(READY_LIMIT).await?;
            let report = load.finish(&cache.pod_addresses().await?).await?;
            scenario.log(format!("{} lost {lost}: {report}; by group: {:?}", cache.pod(1), report.downtimes));
            ensure!(report.is_correct(), "{:?}", report.examples);
        }
        Ok(())
    });
}

/// Cuts off a pod, and returns when its keys are writable again while the packet loss continues.
async fn cut_off(scenario: &Scenario, cache: &Cache, load: &Load, protocol: &str, direction: Direction) -> Result<()> {
    let pod = address(cache, 1).await?;
    let mut probe = StaleReadProbe::prepare(cache).await?;
    load.wait_for_write_in(CUT_OFF).await?;
    for other in [0, 2] {
        let other = address(cache, other).await?;
        drop_packets(pod, other, protocol)?;
        if direction == Direction::Both {
            drop_packets(other, pod, protocol)?;
        }
    }
    probe.require_no_stale_read().await?;
    let seconds = std::env::var("CUT_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(CUT);
    for second in 0..seconds {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let says_available = has_condition(&cache.object().await?, "Available", "True");
        let is_written =
            timeout(CONDITION_LIMIT, load.wait_for_write_in(CUT_OFF)).await.is_ok_and(|result| result.is_ok());
        ensure!(
            is_written || !says_available,
            "{second} s: Available, but no key of the pod was written for {CONDITION_LIMIT:?}"
        );
    }
    load.wait_for_write_in(CUT_OFF).await?;
    let available = cache.wait_for_condition("Available", "True", READY_LIMIT).await?;
    let degraded = cache.wait_for_condition("Degraded", "True", READY_LIMIT).await?;
    scenario.log(format!("{}, but: {}", available.message, degraded.message));
    Ok(())
}

/// Overwrites a key of the pod that is cut off, and reads the key there. The load's one reader is usually elsewhere.
struct StaleReadProbe {
    key: String,
    other: SocketAddr,
    cut_off: Connection,
}

impl StaleReadProbe {
    async fn prepare(cache: &Cache) -> Result<Self> {
        let topology = cache.topology(&cache.pod(0)).await?;
        let member = admin::member_index(&topology, &cache.pod(1));
        let mut keys = (0..1000).map(|number| format!("probe:{number}"));
        let key = keys.find(|key| admin::owners(&topology, key).first() == member.as_ref());
        let key = key.context("the pod is the primary of no key")?;
        let mut cut_off = Connection::open(cache.reachable_address(&cache.pod(1), CLIENT_PORT).await?).await?;
        cut_off.call(&["SET", &key, "old"]).await?;
        Ok(Self { key, other: cache.reachable_address(&cache.pod(0), CLIENT_PORT).await?, cut_off })
    }

    async fn require_no_stale_read(&mut self) -> Result<()> {
        let overwrite = async || Ok(Connection::open(self.other).await?.call(&["SET", &self.key, "new"]).await.ok());
        Wait::new("the key to be writable", READY_LIMIT).by_polling(overwrite).await?;
        if let Ok(value) = self.cut_off.get(&self.key).await {
            ensure!(value.as_deref() == Some("new"), "the pod that is cut off has returned {value:?}");
        }
        Ok(())
    }
}

async fn address(cache: &Cache, ordinal: u32) -> Result<Ipv4Addr> {
    match cache.pod_address(&cache.pod(ordinal)).await? {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => bail!("{address}: the local cluster uses IPv4"),
    }
}

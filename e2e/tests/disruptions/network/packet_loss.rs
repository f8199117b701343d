//! Networks that lose only a part of the packets between a pod and all others.

use anyhow::{Result, bail, ensure};
use mizuya_e2e::load::Load;
use mizuya_e2e::testbed::cache::{READY_LIMIT, has_condition};
use mizuya_e2e::testbed::{Cache, Scenario, scenario};
use mizuya_local_kubernetes::faults::{drop_packets, heal_partitions};
use serde_json::json;
use std::net::{IpAddr, Ipv4Addr};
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
    load.wait_for_write_in(CUT_OFF).await?;
    for other in [0, 2] {
        let other = address(cache, other).await?;
        drop_packets(pod, other, protocol)?;
        if direction == Direction::Both {
            drop_packets(other, pod, protocol)?;
        }
    }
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

async fn address(cache: &Cache, ordinal: u32) -> Result<Ipv4Addr> {
    match cache.pod_address(&cache.pod(ordinal)).await? {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => bail!("{address}: the local cluster uses IPv4"),
    }
}

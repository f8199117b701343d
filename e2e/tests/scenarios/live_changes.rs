//! Settings that can change while the cache runs, without restarting a pod (rule O1, live settings; rule T3, changes of
//! the quorum).

use anyhow::{Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{CLIENT_PORT, READY_LIMIT};
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use serde_json::json;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(6);
/// How long a change may take to reach every pod.
const CHANGE_LIMIT: Duration = Duration::from_mins(2);

#[test]
fn live_changes_of_factor_and_quorums_cause_no_client_errors_and_no_restarts() {
    scenario("live-changes", LIMIT, async |scenario| {
        let cache = scenario.cache("changing");
        cache.apply(&json!({ "replication": { "factor": 2 } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        for (factor, write, members) in [(3, 2, 3), (2, 2, 2), (1, 1, 2), (3, 3, 2)] {
            let replication = json!({ "factor": factor, "writeQuorum": write, "memberCountQuorum": members });
            cache.patch(&json!({ "replication": replication })).await?;
            wait_for_settings(&cache, factor, write, members).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            scenario.log(format!("factor {factor}, write quorum {write}, member quorum {members}"));
        }
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        for pod in cache.pod_names().await? {
            let restarts = cache.restart_count(&pod).await?;
            ensure!(restarts == 0, "{pod} was restarted");
        }
        Ok(())
    });
}

#[test]
fn replicas_answer_hits_without_a_restart_and_through_a_roll() {
    scenario("read-from", LIMIT, async |scenario| {
        let cache = scenario.cache("nearest");
        cache.apply(&json!({})).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_uids().await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        cache.patch(&json!({ "replication": { "factor": 3, "readFrom": "nearest" } })).await?;
        wait_for_replica_hits(&cache).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        cache.restart_all_pods().await?;
        wait_for_replica_hits(&cache).await?;
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()?;
        scenario.require_health().await
    });
}

#[test]
fn live_changes_of_logs_limits_and_keyspace_events_are_in_use_when_the_cache_is_ready() {
    scenario("live-log", LIMIT, async |scenario| {
        for (name, spec) in [("several", json!({ "replicas": 2 })), ("alone", json!({ "mode": "single" }))] {
            let cache = scenario.cache(name);
            cache.apply(&spec).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            let pods = cache.pod_uids().await?;
            let slots = Connection::open(cache.service_address().await?).await?.call(&["CLUSTER", "SLOTS"]).await;
            ensure!(format!("{slots:?}").contains("cluster support disabled"), "by default: {slots:?}");
            let changed = Instant::now();
            let changes = json!({
                "logging": { "level": "debug" },
                "clientLimits": { "maxConnections": 500 },
                "keyspaceEvents": "E$",
                "service": { "redisCluster": true },
            });
            cache.patch(&changes).await?;
            cache.wait_until_ready(CHANGE_LIMIT).await?;
            scenario.log(format!("{name}: the change is in use after {:.1} s", changed.elapsed().as_secs_f64()));
            for pod in cache.pod_names().await? {
                let log = scenario.kubectl(&["logs", &pod]).await?;
                ensure!(
                    log.contains("\"filter\":\"info,mizuya=debug\""),
                    "Ready, but {pod} has the former filter: {log}"
                );
                let mut connection = Connection::open(cache.reachable_address(&pod, CLIENT_PORT).await?).await?;
                let limit = connection.call(&["CONFIG", "GET", "maxclients"]).await?;
                let of_all_nodes = format!("\"{}\"", 500 * pods.len());
                ensure!(format!("{limit:?}").contains(&of_all_nodes), "Ready, but {pod} has the limit {limit:?}");
                let slots = connection.call(&["CLUSTER", "SLOTS"]).await;
                ensure!(slots.is_ok(), "Ready, but {pod} looks like a single Redis: {slots:?}");
            }
            require_keyspace_events(&cache).await?;
            ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        }
        Ok(())
    });
}

/// Checks that a subscriber of each pod gets the `set` events of keys in many partitions, and so of every primary.
async fn require_keyspace_events(cache: &Cache) -> Result<()> {
    const CHANNEL: &str = "__keyevent@0__:set";
    let mut writer = Connection::open(cache.service_address().await?).await?;
    for address in cache.pod_addresses().await? {
        let mut subscriber = Connection::open(address).await?;
        subscriber.call(&["SUBSCRIBE", CHANNEL]).await?;
        for key in (0..20).map(|number| format!("watched:{number}")) {
            writer.call(&["SET", &key, "1"]).await?;
            let expected = ["message", CHANNEL, &key].map(|part| Reply::BulkString(part.to_owned().into()));
            let event = subscriber.receive().await?;
            ensure!(event == Reply::Array(expected.into()), "{address} has sent {event:?} after SET {key}");
        }
    }
    Ok(())
}

/// Waits until every pod uses the settings, and each partition has that many in-sync copies.
async fn wait_for_settings(cache: &Cache, factor: u32, write: u32, members: u32) -> Result<()> {
    let look = async || {
        for status in cache.node_statuses().await? {
            let settings = status.settings.unwrap_or_default();
            if (settings.factor, settings.write_quorum, settings.member_count_quorum) != (factor, write, members) {
                return Ok(None);
            }
        }
        let topology = cache.topology(&cache.pod(0)).await?;
        let whole = topology.partitions.iter().all(|owners| owners.in_sync.len() == factor as usize);
        Ok(whole.then_some(()))
    };
    Wait::new("the settings to be committed", CHANGE_LIMIT).by_polling(look).await
}

/// Reads through each pod until its replicas answer. The load alone would not do: the Service sends its one reader to a
/// random pod.
async fn wait_for_replica_hits(cache: &Cache) -> Result<()> {
    const HITS: &str = "mizuya_replica_hits_total";
    let keys = || (0..50).map(|number| format!("near:{number}"));
    let writes: Vec<_> = keys().map(|key| args(["SET", &key, &key])).collect();
    Connection::open(cache.service_address().await?).await?.execute_all(&writes).await?;
    for pod in cache.pod_names().await? {
        let address = cache.reachable_address(&pod, CLIENT_PORT).await?;
        let before = cache.metric(&pod, HITS).await?;
        let look = async || {
            let mut connection = Connection::open(address).await?;
            for key in keys() {
                let value = connection.get(&key).await?;
                ensure!(value.as_ref() == Some(&key), "{pod} has returned {value:?} for {key}");
            }
            Ok((cache.metric(&pod, HITS).await? > before).then_some(()))
        };
        Wait::new(&format!("the replicas of {pod} to answer hits"), CHANGE_LIMIT).by_polling(look).await?;
    }
    Ok(())
}

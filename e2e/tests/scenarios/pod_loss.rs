//! Pods that are killed without a chance to hand over their partitions.

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use mizuya_e2e::recording::{Outcome, RecordedLoad};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition};
use mizuya_e2e::testbed::pods::is_up;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(400);
const VICTIM: u32 = 1;
const OTHER: u32 = 0;

#[test]
fn pod_loss_by_a_crash_loses_nothing_with_two_copies() {
    scenario("crash", LIMIT, async |scenario| {
        let outcome = lose_pod(scenario, 3, json!({ "factor": 2, "writeQuorum": 2 }), crash).await?;
        outcome.require_correct()?;
        outcome.require_service_addresses(2)
    });
}

#[test]
fn pod_loss_by_a_forced_delete_loses_nothing_with_two_copies() {
    scenario("forced-delete", LIMIT, async |scenario| {
        let outcome = lose_pod(scenario, 3, json!({ "factor": 2, "writeQuorum": 2 }), delete).await?;
        outcome.require_correct()?;
        outcome.require_service_addresses(2)
    });
}

#[test]
fn pod_loss_by_two_crashes_one_after_the_other_loses_nothing_with_two_copies() {
    scenario("two-crashes", LIMIT, async |scenario| {
        let outcome = lose_pod(scenario, 3, json!({ "factor": 2, "writeQuorum": 2 }), crash_two).await?;
        outcome.require_correct()
    });
}

/// Some partitions have both copies on the paused pods, which the other three declare down.
#[test]
fn pod_loss_by_a_pause_of_two_pods_loses_nothing_and_restarts_neither() {
    scenario("two-paused", LIMIT, async |scenario| {
        let pause_two = async |cache: &Cache, pod: &str| {
            let (other, pause) = (cache.pod(OTHER), Duration::from_secs(12));
            tokio::try_join!(cache.pause_pod(pod, pause), cache.pause_pod(&other, pause))?;
            cache.wait_for_recovery(5, READY_LIMIT).await?;
            ensure!(cache.restart_count(pod).await? + cache.restart_count(&other).await? == 0, "a pod was restarted");
            Ok(())
        };
        lose_pod(scenario, 5, json!({ "factor": 2 }), pause_two).await?.require_correct()
    });
}

/// Five of the seven nodes are voters. Both crashed nodes are voters, and other nodes take over their votes.
#[test]
fn pod_loss_of_two_voters_among_seven_nodes_loses_nothing() {
    scenario("seven", LIMIT, async |scenario| {
        let outcome = lose_pod(scenario, 7, json!({ "factor": 2, "writeQuorum": 2 }), crash_two).await?;
        outcome.require_correct()?;
        for status in scenario.cache("killed").node_statuses().await? {
            let voters = (status.voters_reachable, status.member_quorum);
            ensure!(voters == (5, 3), "{} reaches and needs {voters:?} voters", status.member);
        }
        Ok(())
    });
}

/// First freezes only the thread that serves connections, while the rest of the process still answers gossip. Then
/// freezes the threads of the main timer, which normally detects hung threads.
#[test]
fn pod_loss_by_a_hung_thread_loses_nothing_and_ends_with_a_restart() {
    scenario("hung-thread", LIMIT, async |scenario| {
        let hang = async |cache: &Cache, pod: &str| {
            for (restarts, thread) in [(0, "connections-0"), (1, "tokio-rt-worker")] {
                let restarted = cache.wait_for_restart(pod, restarts, READY_LIMIT);
                tokio::try_join!(cache.hang_threads(pod, thread, READY_LIMIT), restarted)?;
                cache.wait_for_recovery(3, READY_LIMIT).await?;
            }
            Ok(())
        };
        lose_pod(scenario, 3, json!({ "factor": 2, "writeQuorum": 2 }), hang).await?.require_correct()
    });
}

/// While the only pod is paused its keys are unavailable, and no other node can report that to the operator.
#[test]
fn pod_loss_of_the_only_pod_is_soon_told_by_the_condition_available() {
    scenario("only-pod", LIMIT, async |scenario| {
        let cache = scenario.cache("only");
        cache.apply(&json!({ "replicas": 1 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pod = cache.pod(0);
        let pods = cache.api::<Pod>();
        let conditions = async {
            for (is_ready, status) in [(false, "False"), (true, "True")] {
                let changed = |pod: Option<&Pod>| Ok((pod.is_some_and(is_up) == is_ready).then_some(()));
                Wait::new("the pod's state to change", READY_LIMIT).for_object(pods.clone(), &pod, changed).await?;
                let since = Instant::now();
                cache.wait_for_condition("Available", status, READY_LIMIT).await?;
                scenario.log(format!("Available: {status} {} ms after the pod's event", since.elapsed().as_millis()));
            }
            Ok(())
        };
        // The pod becomes unready after three failed probes of 5 s each. After six, the kubelet restarts it.
        tokio::try_join!(cache.pause_pod(&pod, Duration::from_secs(28)), conditions).map(drop)
    });
}

/// The negative control: it proves that the load finds lost keys.
#[test]
fn pod_loss_by_a_crash_with_a_single_copy_is_found_by_the_load() {
    scenario("crash-control", LIMIT, async |scenario| {
        scenario.ends_with(&["PartitionsLost", "mizuya_lost_partitions_total"]);
        let outcome = lose_pod(scenario, 3, json!({ "factor": 1 }), crash).await?;
        // A third of all keys is lost, but most of them are overwritten before they are read.
        ensure!(outcome.report.lost > 100, "the loss was not found: {}", outcome.report);
        ensure!(outcome.report.wrong + outcome.report.came_back == 0, "{:?}", outcome.report.examples);
        Ok(())
    });
}

/// No node remembers the cluster, so only the operator can report the loss.
#[test]
fn pod_loss_of_all_pods_at_once_is_reported() {
    scenario("crash-all", LIMIT, async |scenario| {
        scenario.ends_with(&["PartitionsLost"]);
        let cache = scenario.cache("emptied");
        cache.apply(&json!({ "replicas": 2, "replication": { "memberCountQuorum": 1 } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pods = cache.pod_names().await?;
        tokio::try_join!(cache.kill_pod(&pods[0]), cache.kill_pod(&pods[1]))?;
        // The pod that restarts first may report the other one as missing before that.
        let reports_loss =
            |degraded: &Condition| degraded.status == "True" && degraded.message.contains("the cache started empty");
        cache.wait_for("the loss", READY_LIMIT, |object| condition(object, "Degraded").filter(reports_loss)).await?;
        cache.wait_for_recovery(2, READY_LIMIT).await
    });
}

/// The recommended layouts survive the loss of one node. The names have the number of nodes, then
/// factor, read quorum and write quorum. Two nodes need their arbiter for that.
#[test]
fn pod_loss_is_survived_by_the_layout_2_nodes_2_1_1() {
    let replication = json!({ "factor": 2, "readQuorum": 1, "writeQuorum": 1 });
    scenario("layout-2-211", LIMIT, async |scenario| survived(scenario, 2, replication).await);
}

#[test]
fn pod_loss_is_survived_by_the_layout_3_nodes_2_1_1() {
    let replication = json!({ "factor": 2, "readQuorum": 1, "writeQuorum": 1 });
    scenario("layout-3-211", LIMIT, async |scenario| survived(scenario, 3, replication).await);
}

#[test]
fn pod_loss_is_survived_by_the_layout_3_nodes_3_2_2() {
    let replication = json!({ "factor": 3, "readQuorum": 2, "writeQuorum": 2 });
    scenario("layout-3-322", LIMIT, async |scenario| survived(scenario, 3, replication).await);
}

async fn survived(scenario: &Scenario, nodes: u32, replication: Value) -> Result<()> {
    lose_pod(scenario, nodes, replication, crash).await?.require_correct()
}

/// Kills one pod of a cache under load with `kill`, and waits until the cache has recovered.
async fn lose_pod(
    scenario: &Scenario,
    replicas: u32,
    replication: Value,
    kill: impl AsyncFnOnce(&Cache, &str) -> Result<()>,
) -> Result<Outcome> {
    let cache = scenario.cache("killed");
    cache.apply(&json!({ "replicas": replicas, "replication": replication })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let victim = cache.pod(VICTIM);
    let load = RecordedLoad::start_with(&cache, cache.load_options_by_primary(&victim).await?).await?;
    kill(&cache, &victim).await?;
    cache.wait_for_recovery(replicas as usize, READY_LIMIT).await?;
    let outcome = load.finish(&cache).await?;
    scenario.log(&outcome);
    let downtimes = &outcome.report.downtimes;
    scenario.log(format!(
        "longest time without a write: {} for the killed pod's keys, {} for others",
        downtimes[1], downtimes[0]
    ));
    Ok(outcome)
}

async fn crash(cache: &Cache, pod: &str) -> Result<()> {
    cache.kill_pod(pod).await?;
    cache.wait_for_restart(pod, 0, READY_LIMIT).await
}

/// Before the second crash the cache rebuilds its copies by itself.
async fn crash_two(cache: &Cache, pod: &str) -> Result<()> {
    let pods = cache.pod_names().await?.len();
    crash(cache, pod).await?;
    cache.wait_for_recovery(pods, READY_LIMIT).await?;
    crash(cache, &cache.pod(OTHER)).await
}

async fn delete(cache: &Cache, pod: &str) -> Result<()> {
    let before = cache.pod_uid(pod).await?;
    let delete = ["delete", "pod", pod, "--grace-period=0", "--force", "--namespace", &cache.namespace];
    cache.kubernetes.kubectl(&delete).await?;
    cache.wait_for_replacement(pod, &before, READY_LIMIT).await
}

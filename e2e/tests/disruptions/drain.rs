//! `kubectl drain` of a Kubernetes node.

use anyhow::Result;
use kube::core::DynamicObject;
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::{Outcome, RecordedLoad};
use mizuya_e2e::testbed::cache::{Ballast, BallastCount};
use mizuya_e2e::testbed::{Cache, Policy, Scenario, scenario};
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
/// Shorter than the test's timeout, so that the node can be uncordoned after a failure.
const STEP_LIMIT: Duration = Duration::from_mins(2);

#[test]
fn drain_of_a_node_causes_no_client_errors() {
    scenario("drain", LIMIT, async |scenario| drained(scenario, async |_| Ok(())).await);
}

#[test]
fn drain_of_a_node_during_a_roll_causes_no_client_errors() {
    scenario("drain-and-roll", LIMIT, async |scenario| {
        let roll = async |cache: &Cache| {
            scenario.kubectl(&["rollout", "restart", &format!("statefulset/{}", cache.name)]).await.map(drop)
        };
        drained(scenario, roll).await
    });
}

/// Gatekeeper's library has such a policy.
#[test]
fn drain_during_a_roll_loses_no_key_although_a_policy_forbids_a_budget_of_0() {
    scenario("open-budget", LIMIT, async |scenario| {
        let policy = Policy { name: "budgets", resources: &["poddisruptionbudgets"], only: "true" };
        policy.demand(scenario, "object.spec.maxUnavailable != 0", "a budget must allow a disruption").await?;
        let roll = async |cache: &Cache| {
            scenario.kubectl(&["rollout", "restart", &format!("statefulset/{}", cache.name)]).await?;
            let warns = |object: &DynamicObject| object.data["status"]["progress"].as_str()?.find("not held back");
            cache.wait_for("the warning", STEP_LIMIT, warns).await.map(drop)
        };
        let (outcome, _) = drain_under_load(scenario, roll).await?;
        outcome.require_correct()?;
        let cache = scenario.cache("drained");
        cache.patch(&json!({ "replicas": 2, "changes": { "allowEviction": true } })).await?;
        cache.wait_for_pods(2, STEP_LIMIT).await?;
        cache.wait_until_ready(STEP_LIMIT).await?;
        scenario.ends_with(&["Resilient"]);
        Ok(())
    });
}

async fn drained(scenario: &Scenario, also: impl AsyncFnOnce(&Cache) -> Result<()>) -> Result<()> {
    let (outcome, count) = drain_under_load(scenario, also).await?;
    outcome.require_no_errors()?;
    count.require_no_needless_loss()?;
    outcome.require_at_most_one_down(3)?;
    outcome.require_service_addresses(2)
}

/// Drains the Kubernetes node of one pod of a full cache under load. `also` is called just before the drain.
async fn drain_under_load(
    scenario: &Scenario,
    also: impl AsyncFnOnce(&Cache) -> Result<()>,
) -> Result<(Outcome, BallastCount)> {
    let cache = scenario.cache("drained");
    let ballast = cache.create_full(&Ballast::spec(json!({ "replicas": 3 }))).await?;
    let count = ballast.count().await?;
    let load = RecordedLoad::start(&cache, Retries::Off).await?;
    let pod = cache.pod(1);
    let node = cache.kubernetes_node_of(&pod).await?;
    let before = cache.pod_uid(&pod).await?;
    also(&cache).await?;
    let timeout = format!("--timeout={}s", STEP_LIMIT.as_secs());
    let drain = ["drain", &node, "--ignore-daemonsets", "--delete-emptydir-data", &timeout];
    let drained = scenario.kubernetes.kubectl(&drain).await;
    let replaced = match drained {
        Ok(_) => cache.wait_for_replacement(&pod, &before, STEP_LIMIT).await,
        Err(error) => Err(error),
    };
    // Uncordons even after a failure, because the next test needs the node.
    scenario.kubernetes.kubectl(&["uncordon", &node]).await?;
    replaced?;
    cache.wait_until_ready(LIMIT).await?;
    let outcome = load.finish(&cache).await?;
    scenario.log(&outcome);
    Ok((outcome, count))
}

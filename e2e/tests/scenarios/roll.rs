//! Rolling restarts and new images.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Api;
use kube::core::DynamicObject;
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::{Connection, Reply, args};
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::audit_log::AuditLog;
use mizuya_e2e::testbed::cache::{Ballast, Eviction, READY_LIMIT, condition};
use mizuya_e2e::testbed::{Cache, Policy, Scenario, scenario};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
/// The same node with another tag. `make test-e2e` builds both.
const OTHER_IMAGE: &str = "localhost/mizuya/node:next";

#[test]
fn roll_by_kubectl_rollout_restart_causes_no_client_errors() {
    scenario("roll-restart", LIMIT, async |scenario| {
        let restart = async |cache: &Cache| {
            scenario.kubectl(&["rollout", "restart", &format!("statefulset/{}", cache.name)]).await.map(drop)
        };
        rolled(scenario, restart).await.map(drop)
    });
}

async fn write(cache: &Cache, keys: &[String], value_bytes: usize) -> Result<()> {
    let value = "x".repeat(value_bytes);
    let mut connection = Connection::open(cache.service_address().await?).await?;
    for batch in keys.chunks(100) {
        connection.execute_all(&batch.iter().map(|key| args(["SET", key, &value])).collect::<Vec<_>>()).await?;
    }
    Ok(())
}

/// Every write needs two copies, and two pods can't hold two copies of the sessions.
#[test]
fn roll_of_sessions_that_fill_the_cache_adds_a_pod_and_evicts_nothing() {
    scenario("roll-sessions", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        let spec = json!({
            "replicas": 3,
            "replication": { "writeQuorum": 2 },
            "memory": { "maxMemory": "32Mi" },
            "rules": [{ "prefix": "", "eviction": "last" }],
        });
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let keys: Vec<_> = (0..4400).map(|key| format!("session:{key}")).collect();
        write(&cache, &keys, 8000).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        let outcome = load.finish(&cache).await?;
        outcome.require_correct()?;
        outcome.require_no_errors()?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        for key in &keys {
            ensure!(connection.get(key).await?.is_some(), "{key} is lost");
        }
        Ok(())
    });
}

/// Nothing is written during the roll, because any write to a full cache evicts.
#[test]
fn roll_of_a_cache_without_free_memory_evicts_nothing_for_its_write_quorum() {
    scenario("roll-full", LIMIT, async |scenario| {
        let cache = scenario.cache("full");
        let spread = cache.even_spread("kubernetes.io/hostname");
        create_full_with_write_quorum(&cache, json!({ "topologySpreadConstraints": spread })).await?;
        let count = async || Connection::open(cache.service_address().await?).await?.call(&["DBSIZE"]).await;
        let placement = async || {
            try_join_all((0..3).map(async |ordinal| cache.kubernetes_node_of(&cache.pod(ordinal)).await)).await
        };
        let placed = placement().await?;
        cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        let before = count().await?;
        ensure!(matches!(before, Reply::Integer(5000..8000)), "the cache is not full: {before:?}");
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        let after = count().await?;
        ensure!(after == before, "{before:?} keys before the roll, and {after:?} after it");
        let moved = placement().await?;
        ensure!(moved == placed, "the pods were on {placed:?}, and are on {moved:?}");
        Ok(())
    });
}

#[test]
fn roll_without_room_for_its_surge_pod_waits_until_evictions_are_allowed() {
    scenario("roll-no-room", LIMIT, async |scenario| {
        let cache = scenario.cache("full");
        create_full_with_write_quorum(&cache, cache.one_pod_per_node()).await?;
        let before = cache.pod_uids().await?;
        cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        let parts = ["the rolling restart has added this pod", "changes.allowEviction"];
        let explained = |object: &_| {
            condition(object, "Ready").filter(|ready| parts.iter().all(|part| ready.message.contains(part)))
        };
        scenario.log(cache.wait_for("the surge pod in the status", READY_LIMIT, explained).await?.message);
        ensure!(cache.pod_uids().await?[..3] == before, "a pod was replaced");
        cache.patch(&json!({ "changes": { "allowEviction": true } })).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        ensure!(cache.pod_uids().await?.iter().all(|uid| !before.contains(uid)), "a pod was not replaced");
        Ok(())
    });
}

async fn create_full_with_write_quorum(cache: &Cache, placement: Value) -> Result<()> {
    let spec = json!({
        "replicas": 3, "replication": { "writeQuorum": 2 }, "memory": { "maxMemory": "16Mi" }, "placement": placement,
    });
    cache.apply(&spec).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let keys: Vec<_> = (0..8000).map(|key| format!("page:{key}")).collect();
    write(cache, &keys, 4000).await
}

/// The hash is larger than any message between nodes.
#[test]
fn roll_of_a_full_cache_keeps_a_hash_of_76_mib() {
    const FIELDS: usize = 4000;
    scenario("roll-hash", LIMIT, async |scenario| {
        let cache = scenario.cache("hash");
        let mut spec = Ballast::spec(json!({ "replicas": 2, "resources": { "limits": { "memory": "1Gi" } } }));
        spec["memory"]["maxMemory"] = "640Mi".into();
        let _ballast = cache.create_full(&spec).await?;
        let value = |field: usize| format!("{field:020000}");
        let mut connection = Connection::open(cache.service_address().await?).await?;
        for field in 0..FIELDS {
            connection.execute_all(&[args(["HSET", "index", &field.to_string(), &value(field)])]).await?;
        }
        let is_reported = |object: &DynamicObject| {
            object.data.pointer("/status/problems").filter(|it| it.to_string().contains("CollectionNearLimit")).cloned()
        };
        cache.wait_for("the warning about the hash", READY_LIMIT, is_reported).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        cache.wait_until_ready(LIMIT).await?;
        let outcome = load.finish(&cache).await?;
        outcome.require_correct()?;
        outcome.require_no_errors()?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        for field in 0..FIELDS {
            let reply = connection.call(&["HGET", "index", &field.to_string()]).await?;
            ensure!(reply == Reply::BulkString(value(field).into()), "field {field} is lost");
        }
        connection.call(&["DEL", "index"]).await?;
        cache.wait_for_condition("Degraded", "False", READY_LIMIT).await.map(drop)
    });
}

#[test]
fn roll_to_another_image_causes_no_client_errors() {
    scenario("roll-image", LIMIT, async |scenario| {
        let cache = rolled(scenario, async |cache| cache.patch(&json!({ "image": OTHER_IMAGE })).await).await?;
        let sets: Api<StatefulSet> = cache.api();
        let template = sets.get(&cache.name).await?.spec.map_or_default(|spec| spec.template);
        let images: Vec<_> = template.spec.into_iter().flat_map(|spec| spec.containers).map(|one| one.image).collect();
        ensure!(images == [Some(OTHER_IMAGE.to_owned())], "the StatefulSet runs {images:?}");
        let shown = cache.object().await?.data.pointer("/status/image").cloned();
        ensure!(shown == Some(json!(OTHER_IMAGE)), "status.image is {shown:?}");
        Ok(())
    });
}

#[test]
fn roll_to_a_wrong_image_is_undone_by_removing_it_from_the_spec() {
    scenario("roll-undone", LIMIT, async |scenario| {
        let cache = scenario.cache("undone");
        cache.apply(&json!({ "replicas": 2 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let first = cache.pod_uid(&cache.pod(0)).await?;
        cache.patch(&json!({ "image": "localhost/mizuya/no-such-image:1" })).await?;
        let is_missing = |object: &DynamicObject| {
            condition(object, "Ready").filter(|ready| ready.message.contains("correct spec.image"))
        };
        scenario.log(cache.wait_for("the wrong image in the status", LIMIT, is_missing).await?.message);
        cache.patch(&json!({ "image": null })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uid(&cache.pod(0)).await? == first, "the pod that ran was replaced");
        Ok(())
    });
}

#[test]
fn roll_that_a_budget_of_the_user_stops_says_so_and_blocks_no_drain_while_paused() {
    scenario("roll-budget", LIMIT, async |scenario| {
        let cache = scenario.cache("guarded");
        cache.apply(&json!({ "replicas": 2 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let selector = format!("--selector=app.kubernetes.io/instance={}", cache.name);
        scenario.kubectl(&["create", "poddisruptionbudget", "mine", &selector, "--min-available=100%"]).await?;
        let last = cache.pod(1);
        let before = cache.pod_uid(&last).await?;
        scenario.kubectl(&["rollout", "restart", &format!("statefulset/{}", cache.name)]).await?;
        let stalled = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(stalled.reason == "EvictionRefused" && stalled.message.contains("mine"), "{stalled:?}");
        ensure!(cache.pod_uid(&last).await? == before, "the budget was ignored");

        // The roll keeps the operator's own budget at 0, which would block drains for as long as a pause lasts.
        let own_budget = ["get", "poddisruptionbudget", &cache.name, "-o=jsonpath={.spec.maxUnavailable}"];
        ensure!(scenario.kubectl(&own_budget).await? == "0", "the roll allows other evictions");
        cache.patch(&json!({ "paused": true })).await?;
        cache.wait_until_observed(READY_LIMIT).await?;
        scenario.kubectl(&["delete", "poddisruptionbudget", "mine"]).await?;
        cache.wait_for_eviction(&last, Eviction::Allowed, READY_LIMIT).await?;
        ensure!(scenario.kubectl(&own_budget).await? == "1", "the pause keeps the budget at 0");
        cache.patch(&json!({ "paused": false })).await?;
        cache.wait_for_replacement(&last, &before, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

#[test]
fn roll_is_finished_although_a_policy_changes_the_image() {
    scenario("roll-policy", LIMIT, async |scenario| {
        let policy = Policy { name: "mirror", resources: &["statefulsets"], only: "true" };
        policy.set(scenario, "/spec/template/spec/containers/0/image", &format!("'{OTHER_IMAGE}'")).await?;
        let cache = scenario.cache("mirrored");
        cache.apply(&json!({ "replicas": 1, "image": "localhost/mizuya/node:dev" })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let pod = cache.pod(0);
        let audit = AuditLog::from_now()?;
        let before = cache.pod_uid(&pod).await?;
        cache.patch(&json!({ "placement": { "nodeSelector": { "kubernetes.io/os": "linux" } } })).await?;
        cache.wait_for_replacement(&pod, &before, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let sets: Api<StatefulSet> = cache.api();
        let template = sets.get(&cache.name).await?.spec.map_or_default(|spec| spec.template);
        let image = template.spec.and_then(|spec| spec.containers.into_iter().next()?.image);
        ensure!(image.as_deref() == Some(OTHER_IMAGE), "the policy did not apply: {image:?}");
        let writes = audit.writes()?.into_iter().filter(|write| {
            let object = &write.object_ref;
            write.is_by_operator() && object.namespace == cache.namespace && object.resource == "statefulsets"
        });
        let writes = writes.count();
        ensure!(writes <= 2, "the operator wrote the StatefulSet {writes} times for one change");
        Ok(())
    });
}

/// Starts a rolling restart of a full cache under load, and checks the recordings when every pod was replaced.
async fn rolled(scenario: &Scenario, start: impl AsyncFnOnce(&Cache) -> Result<()>) -> Result<Cache> {
    let cache = scenario.cache("rolled");
    let ballast = cache.create_full(&Ballast::spec(json!({ "replicas": 3 }))).await?;
    let count = ballast.count().await?;
    let pods = cache.pod_names().await?;
    let mut before = Vec::new();
    for pod in &pods {
        before.push(cache.pod_uid(pod).await?);
    }
    let audit = AuditLog::from_now()?;
    let load = RecordedLoad::start(&cache, Retries::Off).await?;
    start(&cache).await?;
    for (pod, uid) in pods.iter().zip(&before) {
        cache.wait_for_replacement(pod, uid, LIMIT).await?;
    }
    cache.wait_until_ready(READY_LIMIT).await?;
    let outcome = load.finish(&cache).await?;
    scenario.log(&outcome);
    outcome.require_no_errors()?;
    count.require_no_needless_loss()?;
    outcome.require_at_most_one_down(3)?;
    outcome.require_service_addresses(2)?;
    outcome.require_handover(&pods)?;
    require_evictions_by_the_operator(&audit, &cache, &pods)?;
    require_one_event_for_each(scenario, &pods).await?;
    Ok(cache)
}

async fn require_one_event_for_each(scenario: &Scenario, pods: &[String]) -> Result<()> {
    // An event that was repeated has a count after its message.
    let format = r#"--output=jsonpath={range .items[*]}{.message}{.series.count}{"\n"}{end}"#;
    let events = scenario.kubectl(&["get", "events", "--field-selector=reason=PodRestarted", format]).await?;
    let mut found: Vec<&str> = events.lines().collect();
    found.sort_unstable();
    let expected = pods.iter().map(|pod| format!("{pod} restarts; the other nodes serve its keys meanwhile"));
    ensure!(expected.eq(found), "events: {events}");
    Ok(())
}

/// Checks that the operator evicted each pod once, and that no pod was removed in any other way.
fn require_evictions_by_the_operator(audit: &AuditLog, cache: &Cache, pods: &[String]) -> Result<()> {
    let writes = audit.writes()?.into_iter().filter(|write| {
        let object = &write.object_ref;
        object.namespace == cache.namespace && object.resource == "pods" && write.response_status.code < 300
    });
    let (evictions, others): (Vec<_>, Vec<_>) = writes.partition(|write| write.object_ref.subresource == "eviction");
    let mut evicted: Vec<_> =
        evictions.iter().filter(|write| write.is_by_operator()).map(|write| &write.object_ref.name).collect();
    evicted.sort();
    ensure!(evictions.len() == pods.len() && evicted == pods.iter().collect::<Vec<_>>(), "evictions: {evictions:?}");
    // The kubelet deletes the pod object after an eviction. A delete by any other user would bypass the eviction API.
    let unexpected =
        others.iter().find(|write| write.verb == "delete" && !write.user.username.starts_with("system:node:"));
    ensure!(unexpected.is_none(), "a pod was removed without an eviction: {unexpected:?}");
    Ok(())
}

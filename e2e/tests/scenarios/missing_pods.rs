//! Pods that Kubernetes can't create or schedule: the status says why, and the cache can go on without them.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{CLIENT_PORT, READY_LIMIT, condition, is_current};
use mizuya_e2e::testbed::{Cache, Policy, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(6);
/// The same node with another tag. `make test-e2e` builds both.
const OTHER_IMAGE: &str = "localhost/mizuya/node:next";

/// The placement allows one pod of the cache per Kubernetes node, and there are three nodes.
#[test]
fn missing_pods_without_room_are_explained_and_can_be_removed_at_once() {
    scenario("pending", LIMIT, async |scenario| {
        let cache = scenario.cache("pending");
        grow_and_shrink(scenario, &cache, cache.one_pod_per_node(), "Unschedulable", "anti-affinity").await
    });
}

#[test]
fn missing_pods_at_the_first_start_are_not_waited_for() {
    scenario("late", LIMIT, async |scenario| {
        let cache = scenario.cache("late");
        let start = Instant::now();
        cache.apply(&json!({ "replicas": 4, "placement": cache.one_pod_per_node() })).await?;
        cache.wait_for_condition("Available", "True", READY_LIMIT).await?;
        scenario.log(format!("three of four nodes serve {:.1} s after `apply`", start.elapsed().as_secs_f64()));
        let named = |object: &_| condition(object, "Ready").filter(|ready| ready.message.contains(&cache.pod(3)));
        scenario.log(cache.wait_for("the missing pod in the status", READY_LIMIT, named).await?.message);
        let mut connection = Connection::open(cache.service_address().await?).await?;
        connection.call(&["SET", "kept", "value"]).await?;
        cache.scale(3).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(connection.get("kept").await?.as_deref() == Some("value"), "the key is lost");
        Ok(())
    });
}

#[test]
fn missing_pods_that_a_quota_forbids_are_explained_and_can_be_removed_at_once() {
    scenario("quota", LIMIT, async |scenario| {
        let quota = json!({
            "apiVersion": "v1", "kind": "ResourceQuota", "metadata": { "name": "few-pods" }, "spec": { "hard": { "pods": "3" } },
        });
        scenario.apply(&quota.to_string()).await?;
        let cache = scenario.cache("limited");
        grow_and_shrink(scenario, &cache, json!({}), "PodNotCreated", "exceeded quota: few-pods").await
    });
}

/// Without rule O41, the fourth pod wins about every second race.
#[test]
fn missing_pods_that_a_quota_forbids_leave_restarting_pods_their_place() {
    scenario("quota-race", LIMIT, async |scenario| {
        let cache = scenario.cache("limited");
        let limits = |min: u32| json!({ "autoscaling": { "minReplicas": min, "maxReplicas": min } });
        cache.apply(&limits(3)).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        scenario.kubectl(&["create", "quota", "three-pods", "--hard=pods=3"]).await?;
        scenario.kubectl(&["wait", "quota/three-pods", "--for=jsonpath={.status.used.pods}=3"]).await?;
        cache.patch(&limits(4)).await?;
        let names_only_the_fourth = |object: &_| {
            let ready = condition(object, "Ready").filter(|ready| ready.reason == "PodNotCreated")?;
            (ready.message.starts_with(&format!("{}:", cache.pod(3))) && ready.message.contains("every key is served"))
                .then_some(())
        };
        let pods: Api<Pod> = cache.api();
        for _ in 0..4 {
            cache.wait_for("the quota in the status", READY_LIMIT, names_only_the_fourth).await?;
            scenario.kubectl(&["delete", "pod", &cache.pod(2)]).await?;
            let is_back = async || {
                ensure!(pods.get_opt(&cache.pod(3)).await?.is_none(), "the fourth pod has taken the place");
                Ok(pods.get_opt(&cache.pod(2)).await?)
            };
            Wait::new("the third pod", READY_LIMIT).by_polling(is_back).await?;
            scenario.kubectl(&["wait", "pod", &cache.pod(2), "--for=condition=Ready", "--timeout=2m"]).await?;
        }
        cache.patch(&limits(3)).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        Ok(())
    });
}

#[test]
fn missing_pods_of_a_new_cache_are_explained_with_what_to_change() {
    scenario("refused", LIMIT, async |scenario| {
        let limits = json!({
            "apiVersion": "v1", "kind": "LimitRange", "metadata": { "name": "small" },
            "spec": { "limits": [{ "type": "Container", "max": { "memory": "256Mi" } }] },
        });
        scenario.apply(&limits.to_string()).await?;
        demand_a_team_label(scenario, "unlabelled").await?;
        let labelled = json!({ "podTemplate": { "metadata": { "labels": { "team": "shop" } } } });
        let memory = |limit: &str| json!({ "resources": { "limits": { "memory": limit } } });
        let class = |name: Value| json!({ "placement": { "priorityClassName": name } });
        for (name, wrong, right, expected) in [
            ("large", memory("300Mi"), memory("200Mi"), "the namespace's LimitRange"),
            ("urgent", class(json!("no-such-class")), class(Value::Null), "spec.placement.priorityClassName"),
            ("unlabelled", json!({}), labelled, "pods need the label team; ask the owner of this policy"),
        ] {
            let cache = scenario.cache(name);
            cache.apply(&wrong).await?;
            let explained = |object: &_| {
                condition(object, "Ready").filter(|ready| ready.message.contains(expected) && is_current(object))
            };
            scenario.log(cache.wait_for(expected, READY_LIMIT, explained).await?.message);
            cache.patch(&right).await?;
            cache.wait_until_ready(LIMIT).await?;
        }
        Ok(())
    });
}

/// The last pod of each cache waits for its volume for ever.
#[test]
fn missing_pods_keep_no_change_from_those_that_run() {
    scenario("without-one", LIMIT, async |scenario| {
        scenario.apply_secret("users", json!({ "default": "first" })).await?;
        let four = scenario.cache("four");
        let three = scenario.cache("three");
        for (cache, replicas) in [(&four, 4), (&three, 3)] {
            scenario.apply(&claim_without_a_volume(cache, replicas - 1).to_string()).await?;
            // Creation times have whole seconds. A prepared claim is usually older than its cache.
            tokio::time::sleep(Duration::from_secs(1)).await;
            cache.apply(&json!({ "replicas": replicas, "storage": {}, "auth": { "secretName": "users" } })).await?;
        }
        for cache in [&four, &three] {
            cache.wait_for_condition("Available", "True", READY_LIMIT).await?;
            let mut connection = log_in(cache, 0, "first").await?.context("the first password is wrong")?;
            connection.call(&["SET", "kept", "value"]).await?;
        }

        scenario.log("both serve without their last pod");
        scenario.apply_secret("users", json!({ "default": "second" })).await?;
        let first_pods = three.pod_uids().await?;
        for cache in [&four, &three] {
            cache.patch(&json!({ "image": OTHER_IMAGE })).await?;
        }
        let look = async || Ok((images(&four).await?[..3] == [OTHER_IMAGE; 3]).then_some(()));
        Wait::new("the new image on every pod that runs", LIMIT).by_polling(look).await?;
        scenario.log("the pods that run have the new image");
        for (cache, running) in [(&four, 3), (&three, 2)] {
            let look = async || {
                for ordinal in 0..running {
                    // A pod that was just replaced may not listen yet.
                    if !matches!(log_in(cache, ordinal, "second").await, Ok(Some(_))) {
                        return Ok(None);
                    }
                }
                Ok(Some(()))
            };
            Wait::new("the new password on every pod that runs", READY_LIMIT).by_polling(look).await?;
        }
        scenario.log("the pods that run have the new password");

        let says = async |cache: &Cache, text: &str| {
            let explained = |object: &_| {
                condition(object, "Ready").filter(|ready| is_current(object) && ready.message.contains(text))
            };
            let ready = cache.wait_for(text, READY_LIMIT, explained).await?;
            scenario.log(ready.message);
            anyhow::Ok(())
        };
        says(&four, &format!("{}: Unschedulable", four.pod(3))).await?;
        says(&three, "without it too few nodes would be left").await?;
        ensure!(three.pod_uids().await?[..2] == first_pods[..2], "a pod with the last copies of keys was restarted");

        // Once the missing pod is scaled away, nothing blocks the roll.
        four.scale(3).await?;
        three.scale(2).await?;
        for cache in [&four, &three] {
            cache.wait_until_ready(LIMIT).await?;
            let images = images(cache).await?;
            ensure!(images.iter().all(|image| image == OTHER_IMAGE), "{} runs {images:?}", cache.name);
            let mut connection = log_in(cache, 0, "second").await?.context("the second password is wrong")?;
            ensure!(connection.get("kept").await?.as_deref() == Some("value"), "{} has lost a key", cache.name);
        }
        Ok(())
    });
}

async fn demand_a_team_label(scenario: &Scenario, cache: &str) -> Result<()> {
    let only =
        &format!("request.operation == 'CREATE' && object.metadata.labels['app.kubernetes.io/instance'] == '{cache}'");
    let policy = Policy { name: "team", resources: &["pods"], only };
    policy.demand(scenario, "'team' in object.metadata.labels", "pods need the label team").await
}

/// The claim of a pod, for a volume that doesn't exist. Without the selector the claim would be blank, and the operator
/// would replace it if it is older than the `StatefulSet`.
fn claim_without_a_volume(cache: &Cache, ordinal: u32) -> Value {
    let labels = json!({
        "app.kubernetes.io/name": "mizuya", "app.kubernetes.io/instance": cache.name,
        "app.kubernetes.io/component": "node", "app.kubernetes.io/managed-by": "mizuya-operator",
    });
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": { "name": format!("data-{}", cache.pod(ordinal)), "labels": labels },
        "spec": {
            "storageClassName": "no-such-class", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } },
            "selector": { "matchLabels": { "disk": "missing" } },
        },
    })
}

/// Connects to a pod and authenticates. Returns `None` if `AUTH` fails.
async fn log_in(cache: &Cache, ordinal: u32, password: &str) -> Result<Option<Connection>> {
    let address = cache.reachable_address(&cache.pod(ordinal), CLIENT_PORT).await?;
    let mut connection = Connection::open(address).await?;
    let reply = connection.call(&["AUTH", password]).await;
    Ok(reply.is_ok().then_some(connection))
}

/// Returns the pods' images, in ordinal order. Empty while a pod is being replaced.
async fn images(cache: &Cache) -> Result<Vec<String>> {
    let pods: Api<Pod> = cache.api();
    let mut images = Vec::new();
    for name in cache.pod_names().await? {
        let container = pods.get_opt(&name).await?.and_then(|pod| pod.spec?.containers.into_iter().next());
        images.push(container.and_then(|container| container.image).unwrap_or_default());
    }
    Ok(images)
}

/// The fourth pod never runs.
async fn grow_and_shrink(
    scenario: &Scenario,
    cache: &Cache,
    placement: Value,
    reason: &str,
    cause: &str,
) -> Result<()> {
    cache.apply(&json!({ "replicas": 3, "placement": placement })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let load = RecordedLoad::start(cache, Retries::Off).await?;
    cache.scale(4).await?;
    let explained =
        |object: &_| condition(object, "Ready").filter(|ready| is_current(object) && ready.reason == reason);
    let ready = cache.wait_for(reason, READY_LIMIT, explained).await?;
    scenario.log(&ready.message);
    for part in [cause, "lower replicas to 3", "every key is served", &cache.pod(3)] {
        ensure!(ready.message.contains(part), "'{part}' is not in: {}", ready.message);
    }
    cache.wait_for_condition("Available", "True", READY_LIMIT).await?;
    cache.scale(3).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    cache.wait_for_pods(3, READY_LIMIT).await?;
    let outcome = load.finish(cache).await?;
    scenario.log(&outcome);
    outcome.require_no_errors()
}

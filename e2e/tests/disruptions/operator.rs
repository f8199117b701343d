//! The operator is killed or missing.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use kube::Api;
use kube::core::DynamicObject;
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::secrets::{certificate_in, files_of};
use mizuya_e2e::testbed::cache::{Ballast, Eviction, READY_LIMIT, condition};
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, operator, scenario};
use mizuya_pki::{CA_CERTIFICATE, CERTIFICATE, Certificate, Files, GOSSIP_KEY, NODE_FILES, fingerprint, gossip};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);

#[test]
fn operator_killed_in_a_scale_down_is_replaced_by_one_that_finishes_it() {
    scenario("operator-killed", LIMIT, async |scenario| {
        let cache = scenario.cache("scaled");
        cache.apply(&json!({ "replicas": 4 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        cache.scale(2).await?;
        let drain = |object: &DynamicObject| object.data.pointer("/status/internal/drain/pod").cloned();
        let pod = cache.wait_for("a drain", LIMIT, drain).await?;
        operator::kill(&scenario.kubernetes).await?;
        scenario.log(format!("the operator was killed while {pod} was drained"));
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()?;
        outcome.require_empty(&[cache.pod(3), cache.pod(2)])
    });
}

#[test]
fn operator_killed_at_each_step_rotates_everything_twice_while_a_pod_is_down() {
    scenario("rotation", LIMIT, async |scenario| {
        let cache = scenario.cache("rotated");
        let _ballast = cache.create_full(&Ballast::small_spec(json!({ "replicas": 3 }))).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        scenario.kubectl(&["create", "quota", "two-pods", "--hard=pods=2"]).await?;
        scenario.kubectl(&["wait", "quota/two-pods", "--for=jsonpath={.status.used.pods}=3"]).await?;
        scenario.kubectl(&["delete", "pod", &cache.pod(2)]).await?;
        let running = cache.pod_uids().await?;
        ensure!(running.len() == 2, "the quota has not kept the pod down");
        for request in ["first", "second"] {
            rotate_with_crashes(scenario, &cache, request).await?;
        }
        ensure!(cache.pod_uids().await? == running, "a pod was replaced");
        scenario.kubectl(&["delete", "quota", "two-pods"]).await?;
        // Any update of the StatefulSet ends its controller's backoff.
        scenario.kubectl(&["annotate", "statefulset", &cache.name, "e2e.mizuya.dev/quota=deleted"]).await?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        for pod in cache.pod_names().await? {
            ensure!(cache.restart_count(&pod).await? == 0, "{pod} was restarted");
        }
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_service_addresses(2)?;
        outcome.require_no_errors()
    });
}

async fn rotate_with_crashes(scenario: &Scenario, cache: &Cache, request: &str) -> Result<()> {
    let old = cache.secret_files(&cache.nodes_secret()).await?;
    let old_authority = certificate_in(&old, CA_CERTIFICATE)?;
    let annotation = format!("cache.mizuya.dev/rotatedAt={request}");
    scenario.kubectl(&["annotate", "--overwrite", "cachecluster", &cache.name, &annotation]).await?;
    for step in 1..=3 {
        Wait::new(&format!("step {step} of the rotation"), READY_LIMIT)
            .for_object(cache.api(), &cache.operator_secret(), |secret| {
                let files = files_of(secret.context("the operator's Secret is gone")?);
                Ok((steps_taken(&files, &old_authority)? >= step).then_some(()))
            })
            .await?;
        operator::kill(&scenario.kubernetes).await?;
        scenario.log(format!("the operator was killed after step {step}"));
    }
    let is_done =
        |object: &DynamicObject| (object.data["status"]["certificates"]["rotatedAt"] == request).then_some(());
    cache.wait_for("the end of the rotation", READY_LIMIT, is_done).await?;

    let new = cache.secret_files(&cache.nodes_secret()).await?;
    ensure!(steps_taken(&new, &old_authority)? == 3, "the nodes still trust the old CA");
    let keys = gossip::parse(&new[GOSSIP_KEY])?;
    ensure!(keys.len() == 1 && new[GOSSIP_KEY] != old[GOSSIP_KEY], "the nodes still accept the old gossip key");
    for pod in cache.pod_names().await? {
        ensure!(cache.node_status(&pod).await?.secrets == fingerprint(&new, &NODE_FILES), "{pod} uses older files");
        for (label, file) in [("ca", CA_CERTIFICATE), ("peer", CERTIFICATE)] {
            let metric = cache.expiry_metric(&pod, label).await?;
            ensure!(metric == certificate_in(&new, file)?.expires_at, "{pod} says that {file} expires at {metric}");
        }
    }
    Ok(())
}

/// Counts the completed steps of a CA rotation: the new CA is appended to the bundle, then moved to the front, and
/// finally the old CA is removed.
fn steps_taken(files: &Files, old: &Certificate) -> Result<u32> {
    Ok(match &Certificate::all(&files[CA_CERTIFICATE], CA_CERTIFICATE)?[..] {
        [only] if only == old => 0,
        [first, _] if first == old => 1,
        [_, _] => 2,
        _ => 3,
    })
}

#[test]
fn operator_that_finds_pods_without_a_stateful_set_removes_none_with_keys() {
    scenario("orphans", LIMIT, async |scenario| {
        let cache = scenario.cache("orphaned");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        operator::scale(&scenario.kubernetes, 0).await?;
        let prepared = async {
            scenario.kubectl(&["delete", "statefulset", &cache.name, "--cascade=orphan"]).await?;
            cache.patch(&json!({ "replicas": 2 })).await
        };
        let prepared = prepared.await;
        operator::scale(&scenario.kubernetes, 1).await?;
        prepared?;
        cache.wait_for_pods(2, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_no_errors()?;
        outcome.require_empty(&[cache.pod(2)])
    });
}

#[test]
fn operator_without_its_secret_still_scales_and_rolls() {
    scenario("lost-secret", LIMIT, async |scenario| {
        let cache = scenario.cache("scaled");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        scenario.kubectl(&["delete", "secret", "scaled-operator"]).await?;
        // A restarted operator has no cached Secrets.
        operator::kill(&scenario.kubernetes).await?;
        cache.scale(2).await?;
        cache.wait_for_pods(2, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let last = cache.pod(1);
        let before = cache.pod_uid(&last).await?;
        scenario.kubectl(&["rollout", "restart", "statefulset/scaled"]).await?;
        cache.wait_for_replacement(&last, &before, LIMIT).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

#[test]
fn operator_that_is_down_leaves_a_command_on_the_budget_that_unblocks_a_drain() {
    scenario("budget-help", LIMIT, async |scenario| {
        let kubernetes = &scenario.kubernetes;
        let cache = scenario.cache("blocked");
        cache.apply(&json!({ "replicas": 2 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        operator::scale(kubernetes, 0).await?;
        let unblocked = async {
            // Sets the disruption budget as the operator does during a roll.
            scenario.kubectl(&["patch", "pdb", &cache.name, "-p", r#"{"spec":{"maxUnavailable":0}}"#]).await?;
            cache.wait_for_eviction(&cache.pod(0), Eviction::Refused, READY_LIMIT).await?;
            let annotation = r"-o=jsonpath={.metadata.annotations.cache\.mizuya\.dev/if-the-operator-is-down}";
            let help = scenario.kubectl(&["get", "pdb", &cache.name, annotation]).await?;
            let (_, arguments) = help.split_once("kubectl ").with_context(|| format!("no command in '{help}'"))?;
            let mut shell = tokio::process::Command::new("sh");
            shell.arg("-c").arg(format!("\"$0\" {arguments}")).arg(kubernetes.kubectl_path());
            shell.env("KUBECONFIG", kubernetes.kubeconfig());
            run_successfully(shell, "").await?;
            cache.wait_for_eviction(&cache.pod(0), Eviction::Allowed, READY_LIMIT).await
        };
        let unblocked = unblocked.await;
        operator::scale(kubernetes, 1).await?;
        unblocked
    });
}

#[test]
fn operator_that_lacks_a_right_is_not_ready_and_says_which() {
    scenario("lost-right", LIMIT, async |scenario| {
        let kubernetes = &scenario.kubernetes;
        let role = kubernetes.kubectl(&["get", "clusterrole", operator::DEPLOYMENT, "-o", "json"]).await?;
        let mut role: Value = serde_json::from_str(&role)?;
        let rules = role["rules"].as_array_mut().context("the operator's role has no rules")?;
        rules.retain(|rule| !rule["resources"].to_string().contains("poddisruptionbudgets"));
        kubernetes.kubectl_with_input(&["replace", "-f", "-"], &role.to_string()).await?;
        operator::scale(kubernetes, 0).await?;
        let noticed = notices_the_missing_right(scenario).await;
        operator::install(kubernetes).await?;
        noticed
    });
}

#[test]
fn operator_that_may_not_read_a_secret_says_so_until_it_may() {
    scenario("unreadable", LIMIT, async |scenario| {
        scenario.apply_secret("users", json!({ "default": "first" })).await?;
        let cache = scenario.cache("guarded");
        cache.apply(&json!({ "replicas": 1, "auth": { "secretName": "users" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let kubernetes = &scenario.kubernetes;
        let role = kubernetes.kubectl(&["get", "clusterrole", operator::DEPLOYMENT, "-o", "json"]).await?;
        let mut role: Value = serde_json::from_str(&role)?;
        role["metadata"].as_object_mut().context("the operator's role has no metadata")?.remove("resourceVersion");
        let mut without = role.clone();
        let rules = without["rules"].as_array_mut().context("the operator's role has no rules")?;
        let secrets = rules.iter_mut().find(|rule| rule["resources"] == json!(["secrets"]));
        secrets.context("the operator's role has no rule for Secrets")?["verbs"] = json!(["create", "patch"]);
        kubernetes.kubectl_with_input(&["replace", "-f", "-"], &without.to_string()).await?;
        // The operator rereads the cache's own Secrets more often, so the status may name one of those first.
        let stalled = cache.wait_for("Stalled to name Secret users", READY_LIMIT, |object| {
            condition(object, "Stalled")
                .filter(|stalled| stalled.status == "True" && stalled.message.contains("Secret users"))
        });
        let stalled = stalled.await;
        kubernetes.kubectl_with_input(&["replace", "-f", "-"], &role.to_string()).await?;
        let stalled = stalled?;
        scenario.log(&stalled.message);
        ensure!(stalled.reason == "Unreadable" && stalled.message.contains("forbidden"), "{stalled:?}");
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_condition("Stalled", "False", READY_LIMIT).await.map(drop)
    });
}

async fn notices_the_missing_right(scenario: &Scenario) -> Result<()> {
    operator::scale(&scenario.kubernetes, 1).await?;
    scenario.log("the operator has started without a right");
    let deployments: Api<Deployment> = Api::namespaced(scenario.kubernetes.client.clone(), operator::NAMESPACE);
    let is_ready = |deployment: &Deployment| deployment.status.as_ref()?.ready_replicas;
    Wait::new("the operator not to be ready", LIMIT)
        .for_object(deployments, operator::DEPLOYMENT, |found| {
            Ok(found.is_some_and(|one| is_ready(one).is_none()).then_some(()))
        })
        .await?;
    let selector = format!("--selector={}", operator::PODS);
    let log = ["logs", "--namespace", operator::NAMESPACE, &selector, "--tail=-1"];
    let log = scenario.kubernetes.kubectl(&log).await?;
    let failure = log.lines().find(|line| line.contains("a watch failed"));
    ensure!(
        failure.is_some_and(|line| line.contains("poddisruptionbudgets") && line.contains("forbidden")),
        "{failure:?}"
    );
    Ok(())
}

#[test]
fn operator_is_not_needed_to_delete_a_cache() {
    scenario("delete", LIMIT, async |scenario| {
        for (name, with_operator) in [("with", true), ("without", false)] {
            let cache = scenario.cache(name);
            cache.apply(&json!({})).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            if !with_operator {
                operator::scale(&scenario.kubernetes, 0).await?;
            }
            let deleted = delete(scenario, &cache).await;
            if !with_operator {
                operator::scale(&scenario.kubernetes, 1).await?;
            }
            deleted?;
        }
        Ok(())
    });
}

async fn delete(scenario: &Scenario, cache: &Cache) -> Result<()> {
    scenario.kubectl(&["delete", "cachecluster", &cache.name, "--wait=true", "--timeout=60s"]).await?;
    let sets: Api<StatefulSet> = cache.api();
    Wait::new("the StatefulSet to be deleted", LIMIT)
        .for_object(sets, &cache.name, |set| Ok(set.is_none().then_some(())))
        .await?;
    cache.wait_for_pods(0, LIMIT).await?;
    let none_left = async || {
        let left = children(scenario, &cache.name).await?;
        Ok(left.is_empty().then_some(()))
    };
    let deleted = Wait::new("all children to be deleted", LIMIT).by_polling(none_left).await;
    ensure!(deleted.is_ok(), "not deleted: {:?}", children(scenario, &cache.name).await?);
    Ok(())
}

/// The objects with the cache's label.
async fn children(scenario: &Scenario, name: &str) -> Result<Vec<String>> {
    let kinds = "statefulsets,pods,services,endpointslices,configmaps,secrets,poddisruptionbudgets,networkpolicies,serviceaccounts";
    let selector = format!("--selector=app.kubernetes.io/instance={name}");
    let list: Value = serde_json::from_str(&scenario.kubectl(&["get", kinds, &selector, "-o", "json"]).await?)?;
    let items = list["items"].as_array().cloned().unwrap_or_default();
    Ok(items.iter().map(|item| format!("{}/{}", item["kind"], item["metadata"]["name"])).collect())
}

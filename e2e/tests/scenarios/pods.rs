//! Customized pods, and nodes that stay while their CacheCluster is replaced.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use mizuya_e2e::load::connection::Connection;
use mizuya_e2e::testbed::cache::admin::Credentials;
use mizuya_e2e::testbed::cache::{Eviction, READY_LIMIT, condition};
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use mizuya_wire::admin::StatusRequest;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::sleep;

const LIMIT: Duration = Duration::from_mins(6);

#[test]
fn pods_get_labels_and_sidecars_and_a_change_of_what_belongs_to_the_operator_is_refused() {
    scenario("pod-template", LIMIT, async |scenario| {
        let cache = scenario.cache("adapted");
        cache.apply(&json!({ "replicas": 1 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let image = pods(&cache).await?[0].spec.clone().unwrap_or_default().containers[0].image.clone();
        let sidecar = json!({
            "name": "idle",
            "image": image,
            "args": ["invalidate", "--config", "none", "--http-addr", "127.0.0.1:9000"],
            "resources": { "limits": { "memory": "32Mi", "cpu": 1 } },
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        });
        let additions = json!({ "containers": [sidecar], "securityContext": { "runAsUser": 4711 } });
        let pull_secrets = json!([{ "name": "registry" }]);
        let metadata =
            json!({ "labels": { "example.com/zone": "west" }, "annotations": { "example.com/mesh": "off" } });
        let template = |spec: Value| json!({ "podTemplate": { "metadata": metadata, "spec": spec } });
        cache.patch(&json!({ "paused": true })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        cache.patch(&json!({ "placement": { "zoneLabel": "example.com/zone" } })).await?;
        cache.patch(&json!({ "imagePullSecrets": pull_secrets })).await?;
        cache.patch(&template(additions.clone())).await?;
        let waiting = cache.wait_for_condition("Ready", "False", READY_LIMIT).await?;
        ensure!(waiting.reason == "Paused", "{waiting:?}");
        cache.patch(&json!({ "paused": false })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let adapted = pods(&cache).await?.remove(0);
        let metadata = adapted.metadata;
        let spec = adapted.spec.unwrap_or_default();
        ensure!(metadata.labels.unwrap_or_default()["example.com/zone"] == "west", "the label is missing");
        ensure!(metadata.annotations.unwrap_or_default()["example.com/mesh"] == "off", "the annotation is missing");
        ensure!(spec.containers.len() == 2, "the sidecar is missing");
        ensure!(json!(spec.image_pull_secrets) == pull_secrets, "the pull secret is missing");
        ensure!(spec.security_context.unwrap_or_default().run_as_user == Some(4711), "it runs as another user");
        let mut node = cache.admin_client(&cache.pod(0), Credentials::Operator).await?;
        let members = node.status(StatusRequest {}).await?.into_inner().members;
        ensure!(!members.is_empty(), "the node reports no members");
        ensure!(members.iter().all(|member| member.zone == "west"), "the node does not know its zone: {members:?}");

        let uids = cache.pod_uids().await?;
        cache.patch(&template(json!({ "containers": [{ "name": "node", "command": ["sh"] }] }))).await?;
        let refused = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(refused.message.contains("podTemplate.spec.containers[node].command"), "{}", refused.message);
        cache.patch(&template(additions.clone())).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == uids, "a pod was replaced for a template that was refused");
        Ok(())
    });
}

#[test]
fn pods_with_an_init_container_that_fails_say_so_and_start_without_it() {
    scenario("init-container", LIMIT, async |scenario| {
        let cache = scenario.cache("adapted");
        let setup = json!({
            "name": "setup",
            "image": "localhost/mizuya/node:dev",
            "args": ["--no-such-option"],
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        });
        cache.apply(&json!({ "replicas": 1, "podTemplate": { "spec": { "initContainers": [setup] } } })).await?;
        let names_it =
            |object: &_| condition(object, "Ready").filter(|ready| ready.message.contains("container setup exited"));
        scenario.log(cache.wait_for("the init container in the status", READY_LIMIT, names_it).await?.message);
        cache.patch(&json!({ "podTemplate": null })).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

#[test]
fn pods_that_crash_in_a_new_cache_do_not_block_a_drain() {
    scenario("crashing", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let cache = scenario.cache("crashing");
        // The operator's binary exits immediately, because it doesn't accept the node's arguments.
        cache.apply(&json!({ "replicas": 2, "image": "localhost/mizuya/operator:dev" })).await?;
        let crashes = |object: &_| condition(object, "Ready").filter(|ready| ready.reason == "CrashLoopBackOff");
        cache.wait_for("a crash in the status", READY_LIMIT, crashes).await?;
        // Kubernetes ignores budgets for pods that are still pending.
        let pod = cache.pod(0);
        scenario.kubectl(&["wait", "pod", &pod, "--for=jsonpath={.status.phase}=Running"]).await?;
        scenario.kubectl(&["get", "poddisruptionbudget", &cache.name]).await?;
        cache.wait_for_eviction(&pod, Eviction::Allowed, READY_LIMIT).await
    });
}

/// The kubelet sends SIGTERM right after it has started such a container (kubernetes/kubernetes#125050). Only on an
/// overloaded machine does the signal arrive before the node's handler, so the test also checks the node's PID.
#[test]
fn pods_that_are_deleted_while_they_start_stop_without_waiting_for_the_grace_period() {
    const ROUNDS: usize = 2;
    scenario("deleted-at-start", LIMIT, async |scenario| {
        let cache = scenario.cache("interrupted");
        cache.apply(&json!({ "replicas": 3 })).await?;
        let api: Api<Pod> = cache.api();
        let interrupt = async |name: String| {
            let mut deleted = None;
            for _ in 0..ROUNDS {
                // The kubelet sets the start time just before it creates the sandbox and the container.
                let is_new =
                    |pod: &&Pod| pod.uid() != deleted && pod.status.as_ref().is_some_and(|it| it.start_time.is_some());
                // Far less than the grace period of 300 s.
                deleted = Wait::new(&format!("a new {name}"), Duration::from_mins(2))
                    .for_object(api.clone(), &name, |pod| Ok(pod.filter(is_new).map(Pod::uid)))
                    .await?;
                sleep(Duration::from_millis(500)).await;
                api.delete(&name, &DeleteParams::default()).await?;
            }
            cache.wait_for_replacement(&name, &deleted.unwrap_or_default(), READY_LIMIT).await
        };
        try_join_all((0..3).map(|ordinal| interrupt(cache.pod(ordinal)))).await?;
        cache.wait_for_recovery(3, READY_LIMIT).await?;
        ensure!(cache.pid_in_container(&cache.pod(0)).await? != 1, "the node is PID 1, and can miss its SIGTERM");
        Ok(())
    });
}

/// Each of these files has no `replicas`, so the API server fills in 3.
#[test]
fn pods_and_their_keys_stay_while_the_cachecluster_is_replaced_by_a_file_without_replicas() {
    scenario("orphans", LIMIT, async |scenario| {
        let cache = scenario.cache("kept");
        let kubectl = async |verb: &[&str], spec: &Value| {
            let arguments = [verb, &["--namespace", &scenario.namespace, "-f", "-"]].concat();
            scenario.kubernetes.kubectl_with_input(&arguments, &cache.manifest(spec)).await.map(drop)
        };
        let apply = ["apply", "--field-manager=ci"];
        kubectl(&apply, &json!({ "replicas": 2 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let mut connection = Connection::open(cache.service_address().await?).await?;
        connection.call(&["SET", "greeting", "hello"]).await?;
        let uids = cache.pod_uids().await?;
        let keeps_its_pods = async |after: &str| {
            cache.wait_for_status("replicasFrom", READY_LIMIT, |from| from == "default").await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            ensure!(cache.pod_uids().await? == uids, "{after}, the pods are others");
            anyhow::Ok(())
        };

        kubectl(&apply, &json!({})).await?;
        keeps_its_pods("after a tool left replicas out").await?;
        scenario.kubectl(&["delete", "cc", &cache.name, "--cascade=orphan"]).await?;
        kubectl(&["apply"], &json!({})).await?;
        keeps_its_pods("after another CacheCluster took them over").await?;
        kubectl(&["replace"], &json!({})).await?;
        keeps_its_pods("after kubectl replace").await?;

        ensure!(connection.get("greeting").await?.as_deref() == Some("hello"), "the key is lost");
        let uid = cache.object().await?.metadata.uid;
        let secrets: Api<Secret> = cache.api();
        for name in ["kept-operator", "kept-security"] {
            let owners = secrets.get(name).await?.metadata.owner_references.unwrap_or_default();
            ensure!(owners.first().map(|owner| &owner.uid) == uid.as_ref(), "{name} has no owner");
        }
        Ok(())
    });
}

async fn pods(cache: &Cache) -> Result<Vec<Pod>> {
    let pods: Api<Pod> = cache.api();
    Ok(pods.list(&ListParams::default().labels(&cache.selector())).await?.items)
}

//! Fields that other operators fix at creation: `storage`, `mode` and `environment` change while the cache runs, keep
//! its keys, and need no manual step.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::core::DynamicObject;
use kube::{Api, ResourceExt};
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT};
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(12);
const STEP_LIMIT: Duration = Duration::from_mins(6);

#[test]
fn changed_storage_is_added_enlarged_and_removed_without_client_errors() {
    scenario("changed-storage", LIMIT, async |scenario| {
        let class = format!("enlargeable-{}", scenario.namespace);
        let object = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": class },
            "provisioner": "kubernetes.io/host-path", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
        });
        scenario.apply(&object.to_string()).await?;
        let result = under_load(scenario, json!({ "replicas": 3 }), async |cache| {
            change(scenario, cache, json!({ "storage": { "size": "1Gi", "storageClassName": class } }), 3).await?;
            require_mounted_claims(cache, 3).await?;
            enlarge(scenario, cache).await?;
            change(scenario, cache, json!({ "storage": null }), 3).await?;
            require_mounted_claims(cache, 0).await?;
            wait_for_claims(cache, "the claims to be deleted", |claims| claims.is_empty()).await
        });
        let result = result.await;
        scenario.kubernetes.kubectl(&["delete", "storageclass", &class]).await?;
        result
    });
}

#[test]
fn changed_storage_that_cannot_be_provided_can_be_taken_back() {
    scenario("storage-reverted", LIMIT, async |scenario| {
        let cache = scenario.cache("reverted");
        cache.apply(&json!({ "replicas": 1, "storage": { "size": "1Gi", "storageClassName": "misspelt" } })).await?;
        wait_for_claims(&cache, "a claim", |claims| claims.len() == 1).await?;
        // Kubernetes dates objects in whole seconds.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cache.patch(&json!({ "storage": { "storageClassName": null } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let refusal = cache.patch(&json!({ "storage": { "storageClassName": "other" } })).await.err();
        ensure!(format!("{refusal:?}").contains("cannot be changed once a volume is bound"), "{refusal:?}");

        // The default class can't expand volumes.
        let uids = cache.pod_uids().await?;
        cache.patch(&json!({ "storage": { "size": "2Gi" } })).await?;
        cache.wait_for_condition("Degraded", "True", READY_LIMIT).await?;
        cache.patch(&json!({ "storage": { "size": "1Gi" } })).await?;
        cache.wait_for_condition("Degraded", "False", READY_LIMIT).await?;

        cache.patch(&json!({ "storage": { "encryptionSecretName": "missing" } })).await?;
        cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        cache.patch(&json!({ "storage": { "encryptionSecretName": null } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(crate::storage::claimed(&cache).await? == "1Gi", "new volumes would get the size that was taken back");
        ensure!(cache.pod_uids().await? == uids, "a pod was replaced");
        Ok(())
    });
}

/// When the only pod is replaced, a second one has to hold its keys meanwhile.
#[test]
fn changed_mode_from_single_to_ha_and_back_keeps_the_keys_and_so_does_a_volume_for_the_only_pod() {
    scenario("changed-mode", LIMIT, async |scenario| {
        under_load(scenario, json!({ "mode": "single" }), async |cache| {
            change(scenario, cache, json!({ "mode": "ha" }), 3).await?;
            require_copies(cache, 2).await?;
            change(scenario, cache, json!({ "mode": "single" }), 1).await?;
            require_copies(cache, 1).await?;
            change(scenario, cache, json!({ "storage": {} }), 1).await?;
            require_mounted_claims(cache, 1).await
        })
        .await
    });
}

#[test]
fn changed_environment_reaches_every_node_without_client_errors() {
    scenario("changed-environment", LIMIT, async |scenario| {
        under_load(scenario, json!({ "replicas": 2, "environment": "lan" }), async |cache| {
            change(scenario, cache, json!({ "environment": "wan" }), 2).await?;
            for status in cache.node_statuses().await? {
                ensure!(status.environment == "wan", "{} uses {}", status.member, status.environment);
            }
            Ok(())
        })
        .await
    });
}

/// The local cluster's volumes work on every Kubernetes node, so the test binds one to a machine that doesn't exist.
#[test]
fn changed_machine_gets_a_new_volume_if_the_old_one_is_bound_to_a_lost_machine() {
    scenario("lost-volume", LIMIT, async |scenario| {
        under_load(scenario, json!({ "replicas": 3, "storage": {} }), async |cache| {
            let pod = cache.pod(1);
            let volume_name = async || {
                scenario.kubectl(&["get", "pvc", &format!("data-{pod}"), "-o=jsonpath={.spec.volumeName}"]).await
            };
            let volume = volume_name().await?;
            let machine = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["lost-machine"] });
            let affinity = json!({ "required": { "nodeSelectorTerms": [{ "matchExpressions": [machine] }] } });
            let patch = json!({ "spec": { "nodeAffinity": affinity } }).to_string();
            scenario.kubectl(&["patch", "persistentvolume", &volume, "--patch", &patch]).await?;
            let before = cache.pod_uid(&pod).await?;
            scenario.kubectl(&["delete", "pod", &pod]).await?;
            cache.wait_for_replacement(&pod, &before, STEP_LIMIT).await?;
            ensure!(volume_name().await? != volume, "{pod} runs with the volume of the lost machine");
            cache.wait_until_ready(READY_LIMIT).await
        })
        .await
    });
}

/// Runs `changes` on a full cache, and fails if a client of the checked load notices them.
async fn under_load(scenario: &Scenario, spec: Value, changes: impl AsyncFnOnce(&Cache) -> Result<()>) -> Result<()> {
    let cache = scenario.cache("changed");
    let _ballast = cache.create_full(&Ballast::small_spec(spec)).await?;
    let mut options = cache.load_options(Retries::Off).await?;
    // These scenarios run side by side for minutes.
    options.writes_per_second /= 2;
    let load = RecordedLoad::start_with(&cache, options).await?;
    changes(&cache).await?;
    let outcome = load.finish(&cache).await?;
    scenario.log(&outcome);
    outcome.require_no_errors()
}

/// Patches the spec, and waits until the cache is ready with this number of pods.
async fn change(scenario: &Scenario, cache: &Cache, patch: Value, pods: usize) -> Result<()> {
    scenario.log(&patch);
    cache.patch(&patch).await?;
    cache.wait_until_ready(STEP_LIMIT).await?;
    cache.wait_for_pods(pods, READY_LIMIT).await
}

async fn enlarge(scenario: &Scenario, cache: &Cache) -> Result<()> {
    const SIZE: &str = "3Gi";
    let before = cache.pod_uids().await?;
    cache.patch(&json!({ "storage": { "size": SIZE } })).await?;
    let is_enlarged = |claim: &&PersistentVolumeClaim| json!(claim.spec)["resources"]["requests"]["storage"] == SIZE;
    wait_for_claims(cache, "larger claims", |claims| claims.iter().all(is_enlarged)).await?;
    let is_too_small = |object: &DynamicObject| {
        let mut problems = object.data["status"]["problems"].as_array().into_iter().flatten();
        problems.any(|problem| problem["code"] == "VolumeTooSmall")
    };
    cache.wait_for("volumes that are too small", READY_LIMIT, |object| is_too_small(object).then_some(())).await?;
    // The local cluster has no driver that enlarges volumes.
    let capacity = json!({ "status": { "capacity": { "storage": SIZE } } }).to_string();
    for claim in cache.api::<PersistentVolumeClaim>().list(&ListParams::default()).await? {
        let name = claim.name_any();
        scenario
            .kubectl(&["patch", "pvc", &name, "--subresource=status", "--type=merge", "--patch", &capacity])
            .await?;
    }
    cache.wait_for("larger volumes", READY_LIMIT, |object| (!is_too_small(object)).then_some(())).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let claimed = crate::storage::claimed(cache).await?;
    ensure!(claimed == SIZE, "a new pod would get {claimed}");
    ensure!(cache.pod_uids().await? == before, "a pod was replaced");
    Ok(())
}

pub(crate) async fn wait_for_claims(
    cache: &Cache,
    what: &str,
    is_met: impl Fn(&[&PersistentVolumeClaim]) -> bool,
) -> Result<()> {
    Wait::new(what, READY_LIMIT)
        .for_objects(cache.api(), cache.pod_selection(), |claims| {
            Ok(is_met(&claims.values().collect::<Vec<_>>()).then_some(()))
        })
        .await
}

async fn require_mounted_claims(cache: &Cache, expected: usize) -> Result<()> {
    let pods: Api<Pod> = cache.api();
    let pods = pods.list(&ListParams::default().labels(&cache.selector())).await?;
    let volumes = pods.into_iter().filter_map(|pod| pod.spec?.volumes).flatten();
    let mounted = volumes.filter(|volume| volume.persistent_volume_claim.is_some()).count();
    ensure!(mounted == expected, "the pods use {mounted} claims instead of {expected}");
    Ok(())
}

async fn require_copies(cache: &Cache, copies: usize) -> Result<()> {
    let topology = cache.topology(&cache.pod(0)).await?;
    let counts = topology.partitions.iter().map(|partition| partition.in_sync.len());
    let fewest = counts.min().context("the topology has no partitions")?;
    ensure!(fewest == copies, "a partition has {fewest} copies instead of {copies}");
    Ok(())
}

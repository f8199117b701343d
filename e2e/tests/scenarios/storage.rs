//! Volumes: entries survive the deletion of all pods, and deleted entries don't come back.

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::ListParams;
use mizuya_e2e::load::connection::{Command, Connection, Reply};
use mizuya_e2e::testbed::cache::{READY_LIMIT, condition, has_condition, is_current};
use mizuya_e2e::testbed::{Cache, Scenario, scenario};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_mins(10);
pub(crate) const KEYS: usize = 5_000;
/// Every fifth key is deleted.
const DELETED: usize = 5;

#[test]
fn storage_brings_everything_back_after_all_pods_were_deleted_at_once() {
    scenario("all-pods-deleted", LIMIT, async |scenario| {
        let cache = scenario.cache("kept");
        scenario
            .kubectl(&["create", "secret", "generic", "snapshots", "--from-literal=key=the random text of a test"])
            .await?;
        let storage = json!({ "encryptionSecretName": "snapshots" });
        cache.apply(&json!({ "replicas": 3, "storage": storage })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        write(&cache, 0..KEYS).await?;
        delete(&cache, (0..KEYS).step_by(DELETED)).await?;
        let mut before = Vec::new();
        for pod in cache.pod_names().await? {
            before.push((pod.clone(), cache.pod_uid(&pod).await?));
        }
        let start = Instant::now();
        scenario.kubectl(&["delete", "pods", "--wait=false", "--selector", &cache.selector()]).await?;
        for (pod, uid) in before {
            cache.wait_for_replacement(&pod, &uid, LIMIT).await?;
        }
        cache.wait_until_ready(LIMIT).await?;
        scenario.log(format!("from the deletion to Ready: {:.1} s", start.elapsed().as_secs_f64()));
        check(&cache, |key| key % DELETED != 0).await?;
        require_encrypted_snapshots(scenario).await?;
        let settings = scenario.kubectl(&["get", "configmap", "kept-settings", "--output", "yaml"]).await?;
        ensure!(settings.contains("accept_unencrypted: false"), "a plain snapshot would be loaded");
        for status in cache.node_statuses().await? {
            ensure!(status.problems.iter().all(|problem| problem.code != "VolumeFailed"), "{:?}", status.problems);
        }
        Ok(())
    });
}

#[test]
fn storage_keeps_the_keys_of_a_stopped_cache_also_if_it_starts_with_fewer_nodes() {
    scenario("stopped", LIMIT, async |scenario| {
        let cache = scenario.cache("night");
        cache.apply(&json!({ "replicas": 3, "storage": {} })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        write(&cache, 0..KEYS).await?;
        delete(&cache, (0..KEYS).step_by(DELETED)).await?;
        cache.scale(0).await?;
        let ready = cache.wait_for_condition("Ready", "True", LIMIT).await?;
        ensure!(ready.reason == "Stopped", "{ready:?}");
        cache.wait_for_pods(0, READY_LIMIT).await?;
        cache.scale(2).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;
        check(&cache, |key| key % DELETED != 0).await
    });
}

#[test]
fn storage_that_is_retained_brings_nothing_back_that_was_deleted_meanwhile() {
    scenario("retained-volumes", LIMIT, async |scenario| {
        let cache = scenario.cache("retained");
        let storage = json!({ "snapshotInterval": "5s", "retention": { "whenScaled": "Retain" } });
        cache.apply(&json!({ "replicas": 3, "storage": storage })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        write(&cache, 0..KEYS).await?;
        // Wait for a periodic snapshot with all entries.
        tokio::time::sleep(Duration::from_secs(12)).await;
        cache.scale(2).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;
        let claims: kube::Api<PersistentVolumeClaim> = cache.api();
        let claims = claims.list(&ListParams::default().labels(&cache.selector())).await?.items.len();
        ensure!(claims == 3, "there are {claims} volumes, but all 3 should be retained");
        delete(&cache, (0..KEYS).step_by(DELETED)).await?;
        cache.scale(3).await?;
        cache.wait_until_ready(LIMIT).await?;
        cache.wait_for_pods(3, READY_LIMIT).await?;
        check(&cache, |key| key % DELETED != 0).await
    });
}

#[test]
fn storage_that_is_added_shows_a_roll_and_then_the_age_of_the_snapshots() {
    scenario("storage-shown", LIMIT, async |scenario| {
        let cache = scenario.cache("shown");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        cache.patch(&json!({ "storage": { "snapshotInterval": "2s" } })).await?;
        let normal =
            ["Ready", "ChangingVolumes", "RollingOut", "WaitingForNodes", "UnderReplicated", "ApplyingSettings"];
        let mut alarms = BTreeSet::new();
        let is_done = |object: &kube::core::DynamicObject| {
            let status = &object.data["status"];
            let ready = condition(object, "Ready")?;
            let serves = has_condition(object, "Available", "True") && status["readyReplicas"].as_i64() >= Some(2);
            if !serves || !normal.contains(&ready.reason.as_str()) {
                alarms.insert(format!("{} {}: {}", status["ready"], ready.reason, ready.message));
            }
            (is_current(object) && ready.status == "True" && status["lastSnapshotAt"].is_string()).then_some(())
        };
        cache.wait_for("the roll and a snapshot of each node", LIMIT, is_done).await?;
        ensure!(alarms.is_empty(), "the status showed {alarms:#?}");
        let table = scenario.kubectl(&["get", "cc", "--output=wide"]).await?;
        let (header, row) = table.split_once('\n').context("a row")?;
        let age = header.find("SNAPSHOT").and_then(|column| row.get(column..));
        ensure!(age.is_some_and(|age| age.starts_with(|char: char| char.is_ascii_digit())), "{table}");
        Ok(())
    });
}

/// The size is three times the first memory limit. Neither a later limit nor a later `storage.size` lowers it.
#[test]
fn storage_without_a_size_follows_the_memory_of_a_new_cache() {
    scenario("volume-size", LIMIT, async |scenario| {
        let cache = scenario.cache("sized");
        let spec =
            |memory: &str| json!({ "replicas": 1, "storage": {}, "resources": { "limits": { "memory": memory } } });
        cache.apply(&spec("600Mi")).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(claimed(&cache).await? == "2Gi", "{}", claimed(&cache).await?);
        cache.wait_for_condition("Degraded", "False", READY_LIMIT).await?;
        cache.apply(&spec("300Mi")).await?;
        cache.wait_until_ready(LIMIT).await?;
        ensure!(claimed(&cache).await? == "2Gi", "{}", claimed(&cache).await?);

        // 1Gi is what a new cache with this memory would get.
        let refusal = cache.patch(&json!({ "storage": { "size": "1Gi" } })).await.err();
        let refusal = format!("{:#}", refusal.context("a size below that of the volumes was accepted")?);
        ensure!(refusal.contains("storage.size is below status.volumeSize"), "{refusal}");
        cache.patch(&json!({ "storage": { "size": "2Gi" } })).await
    });
}

/// Returns the volume size that the StatefulSet requests.
pub(crate) async fn claimed(cache: &Cache) -> Result<String> {
    let set = cache.api::<StatefulSet>().get(&cache.name).await?;
    let claims = set.spec.and_then(|spec| spec.volume_claim_templates).unwrap_or_default();
    let requests = claims.into_iter().next().and_then(|claim| claim.spec?.resources?.requests).unwrap_or_default();
    requests.get("storage").map(|size| size.0.clone()).context("the StatefulSet has no volume claims")
}

/// The nodes' folders are on this machine.
async fn require_encrypted_snapshots(scenario: &Scenario) -> Result<()> {
    let ours = format!("{{range .items[?(@.spec.claimRef.namespace==\"{}\")]}}", scenario.namespace);
    let paths = format!("jsonpath={ours}{{.spec.hostPath.path}}{{.spec.local.path}}{{\"\\n\"}}{{end}}");
    let folders = scenario.kubernetes.kubectl(&["get", "persistentvolumes", "-o", &paths]).await?;
    ensure!(folders.lines().count() == 3, "3 volumes, not {folders:?}");
    for folder in folders.lines() {
        let file = std::path::Path::new(folder).join("partitions.snapshot");
        let snapshot = std::fs::read(&file).with_context(|| file.display().to_string())?;
        ensure!(snapshot.starts_with(b"MIZUYAEN"), "{} is not encrypted", file.display());
    }
    Ok(())
}

fn value(key: usize) -> String {
    format!("{key:0500}")
}

pub(crate) async fn write(cache: &Cache, keys: std::ops::Range<usize>) -> Result<()> {
    let set = |key: usize| -> Command { ["SET".to_owned(), format!("kept:{key}"), value(key)].to_vec() };
    acknowledged(cache, keys.map(set).collect()).await
}

async fn delete(cache: &Cache, keys: impl Iterator<Item = usize>) -> Result<()> {
    let del = |key: usize| -> Command { ["DEL".to_owned(), format!("kept:{key}")].to_vec() };
    acknowledged(cache, keys.map(del).collect()).await
}

async fn acknowledged(cache: &Cache, commands: Vec<Command>) -> Result<()> {
    Connection::open(cache.service_address().await?).await?.execute_all(&commands).await
}

/// Checks that exactly those keys exist for which `exists` returns true.
pub(crate) async fn check(cache: &Cache, exists: impl Fn(usize) -> bool) -> Result<()> {
    let reads: Vec<Command> = (0..KEYS).map(|key| ["GET".to_owned(), format!("kept:{key}")].to_vec()).collect();
    let mut missing = 0;
    let mut back = 0;
    let mut connection = Connection::open(cache.service_address().await?).await?;
    connection
        .exchange(&reads, |key, reply| {
            let found = reply == Reply::BulkString(value(key).into());
            missing += usize::from(exists(key) && !found);
            back += usize::from(!exists(key) && found);
        })
        .await?;
    ensure!(missing == 0 && back == 0, "of {KEYS} keys {missing} are missing and {back} deleted ones are back");
    Ok(())
}

//! Backups that are restored as Velero does it, and volumes that outlive their `StatefulSet`.

use crate::changed_minds::wait_for_claims;
use crate::storage::{KEYS, check, write};
use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT, condition};
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::scenario::run_scenario;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use mizuya_pki::{CA_CERTIFICATE, GOSSIP_KEY};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(10);
/// The prefix of the namespaces that copies are restored into.
const COPY: &str = "copy";
const YEAR: Duration = Duration::from_hours(24 * 365);
/// Velero restores these kinds first, so the pods run before their owners exist. The other kinds follow in alphabetical
/// order.
const FIRST_KINDS: &str = "persistentvolumeclaims,serviceaccounts,secrets,configmaps,pods,services";
const OTHER_KINDS: &str = "cacheclusters,controllerrevisions,networkpolicies,poddisruptionbudgets,statefulsets";

#[test]
fn restore_under_another_name_is_a_cache_of_its_own_and_the_original_notices_nothing() {
    scenario("original", LIMIT, async |scenario| {
        let original = scenario.cache("sessions");
        // Without the network policy, only the nodes' own checks keep the restored copies out.
        let spec = json!({ "replicas": 3, "storage": {}, "network": { "policy": false } });
        let _ballast = original.create_full(&Ballast::small_spec(spec)).await?;
        let load = RecordedLoad::start(&original, Retries::Off).await?;
        let replace_a_pod = async || {
            let pod = original.pod(1);
            let before = original.pod_uid(&pod).await?;
            scenario.kubectl(&["delete", "pod", &pod]).await?;
            original.wait_for_replacement(&pod, &before, READY_LIMIT).await?;
            original.wait_until_ready(READY_LIMIT).await
        };
        // A pod that stops writes a snapshot, so the backup has one.
        replace_a_pod().await?;
        let backup = Backup::of(scenario).await?;
        backup.add_volumes(&original).await?;
        for owners in [Owners::Removed, Owners::Stale] {
            let restore = async |target: &Scenario| {
                let copy = target.cache(&original.name);
                backup.restore_pods(&copy, owners).await?;
                if owners == Owners::Removed {
                    wait_for_containers(&copy).await?;
                    target.log("the copied pods run, and one of the original is replaced");
                    replace_a_pod().await?;
                    require_only_own_members(&original).await?;
                }
                backup.restore_owners(&copy, owners).await?;
                copy.wait_until_ready(READY_LIMIT).await?;
                target.ends_with(&["PartitionsLost"]);
                // With stale owners, Kubernetes may delete the settings that name the cluster of the backup.
                if owners == Owners::Removed {
                    let names_the_fix = |degraded: &Condition| degraded.message.contains("are in its namespace");
                    let is_reported = |object: &_| condition(object, "Degraded").filter(names_the_fix);
                    copy.wait_for("the empty restore to be reported", READY_LIMIT, is_reported).await?;
                }
                require_independence(&copy, &original).await
            };
            Box::pin(run_scenario(COPY, LIMIT, restore)).await?;
        }
        require_only_own_members(&original).await?;
        let seen = scenario.kubectl(&["get", "events"]).await?
            + &scenario.kubectl(&["logs", "--selector", &original.selector(), "--tail=-1"]).await?;
        let noticed = seen.lines().find(|line| line.contains(&format!(".{COPY}-")));
        ensure!(noticed.is_none(), "the original has noticed a copy: {noticed:?}");
        let outcome = load.finish(&original).await?;
        scenario.log(&outcome);
        outcome.require_at_most_one_down(3)?;
        outcome.require_no_errors()
    });
}

/// As in cloudnative-pg#10433, opensearch-k8s-operator#1451 and rke2#8318, the certificates have expired meanwhile.
#[test]
fn restore_under_the_same_name_after_a_year_has_the_keys_of_its_volumes() {
    scenario("restored", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        let ballast = cache.create_full(&Ballast::small_spec(json!({ "replicas": 3, "storage": {} }))).await?;
        write(&cache, 0..KEYS).await?;
        let mut backup = Backup::of(scenario).await?;
        backup.replace_secrets(&cache.aged_secrets(YEAR).await?);
        drop(ballast);
        // Only the snapshot of a node that has stopped has every write.
        cache.scale(0).await?;
        cache.wait_for_pods(0, READY_LIMIT).await?;
        backup.add_volumes(&cache).await?;
        scenario.kubectl(&["delete", "cachecluster", &cache.name]).await?;
        let kinds = format!("{FIRST_KINDS},{OTHER_KINDS}");
        let all_are_gone = async || Ok(objects(scenario, &kinds).await?.is_empty().then_some(()));
        Wait::new("all objects and volumes to be deleted", READY_LIMIT).by_polling(all_are_gone).await?;

        backup.restore_pods(&cache, Owners::Removed).await?;
        wait_for_containers(&cache).await?;
        scenario.log("the pods run with expired certificates");
        backup.restore_owners(&cache, Owners::Removed).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        check(&cache, |_| true).await
    });
}

#[test]
fn restore_of_a_deleted_stateful_set_finds_all_volumes_and_retention_still_holds() {
    scenario("deleted-set", LIMIT, async |scenario| {
        let cache = scenario.cache("kept");
        let _ballast = cache.create_full(&Ballast::small_spec(json!({ "replicas": 3, "storage": {} }))).await?;
        write(&cache, 0..KEYS).await?;
        let claims = claim_uids(&cache, 3).await?;
        let pods = cache.pod_uids().await?;
        scenario.kubectl(&["delete", "statefulset", &cache.name]).await?;
        for (ordinal, before) in (0..).zip(&pods) {
            cache.wait_for_replacement(&cache.pod(ordinal), before, READY_LIMIT).await?;
        }
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(claim_uids(&cache, 3).await? == claims, "a volume was replaced");
        check(&cache, |_| true).await?;

        scenario.log("by default, a volume goes with its node, and all go with the cache");
        cache.scale(2).await?;
        ensure!(claim_uids(&cache, 2).await? == claims[..2], "another volume than the last was deleted");
        cache.wait_until_ready(READY_LIMIT).await?;
        check(&cache, |_| true).await?;
        scenario.require_health().await?;
        scenario.kubectl(&["delete", "cachecluster", &cache.name]).await?;
        claim_uids(&cache, 0).await.map(drop)
    });
}

/// Returns the uids of the nodes' claims, once there are this many.
async fn claim_uids(cache: &Cache, count: usize) -> Result<Vec<String>> {
    wait_for_claims(cache, &format!("{count} claims"), |claims| claims.len() == count).await?;
    let claims = cache.api::<PersistentVolumeClaim>().list(&ListParams::default().labels(&cache.selector())).await?;
    Ok(claims.iter().filter_map(ResourceExt::uid).collect())
}

/// Waits until three pods run, whether they are ready or not.
async fn wait_for_containers(cache: &Cache) -> Result<()> {
    let runs = |pod: &&Pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"));
    Wait::new("the restored pods to run", READY_LIMIT)
        .for_objects(cache.api(), cache.pod_selection(), |pods| {
            Ok((pods.values().filter(runs).count() == 3).then_some(()))
        })
        .await
}

async fn require_only_own_members(cache: &Cache) -> Result<()> {
    let domain = format!(".{}.svc", cache.namespace);
    for status in cache.node_statuses().await? {
        let names: Vec<&str> = status.members.iter().map(|member| member.name.as_str()).collect();
        ensure!(
            names.len() == 3 && names.iter().all(|name| name.contains(&domain)),
            "{} knows {names:?}",
            status.member
        );
    }
    Ok(())
}

async fn require_independence(copy: &Cache, original: &Cache) -> Result<()> {
    require_only_own_members(copy).await?;
    let ours = copy.secret_files(&copy.nodes_secret()).await?;
    let theirs = original.secret_files(&original.nodes_secret()).await?;
    for name in [CA_CERTIFICATE, GOSSIP_KEY] {
        ensure!(ours[name] != theirs[name], "the copy has the original's {name}");
    }
    write(copy, 0..KEYS).await?;
    check(copy, |_| true).await?;
    check(original, |_| false).await
}

/// How a restore handles `ownerReferences`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owners {
    Removed,
    /// The references name uids that don't exist in the namespace, as in velero#7862 and kamaji#427.
    Stale,
}

/// The objects of a cache, and the files of its volumes.
struct Backup {
    first: Vec<Value>,
    others: Vec<Value>,
    /// Has a folder for each claim.
    volumes: TempDir,
}

impl Backup {
    async fn of(scenario: &Scenario) -> Result<Self> {
        let first = objects(scenario, FIRST_KINDS).await?;
        Ok(Self { first, others: objects(scenario, OTHER_KINDS).await?, volumes: tempfile::tempdir()? })
    }

    async fn add_volumes(&self, cache: &Cache) -> Result<()> {
        for (claim, folder) in volume_folders(cache).await? {
            copy_files(&folder, &self.volumes.path().join(claim)).await?;
        }
        Ok(())
    }

    fn replace_secrets(&mut self, secrets: &[Secret]) {
        let is_replaced = |name: &Value| secrets.iter().any(|secret| *name == json!(secret.metadata.name));
        self.first.retain(|object| object["kind"] != "Secret" || !is_replaced(&object["metadata"]["name"]));
        self.first.splice(0..0, secrets.iter().map(|secret| json!(secret)));
    }

    /// Restores the pods, and before them everything that they mount.
    async fn restore_pods(&self, cache: &Cache, owners: Owners) -> Result<()> {
        let is_claim = |object: &&Value| object["kind"] == "PersistentVolumeClaim";
        // With stale owners, Kubernetes would delete the claims before their files are back.
        create(cache, self.first.iter().filter(is_claim), Owners::Removed).await?;
        for (claim, folder) in volume_folders(cache).await? {
            copy_files(&self.volumes.path().join(claim), &folder).await?;
        }
        create(cache, self.first.iter().filter(|object| !is_claim(object)), owners).await
    }

    async fn restore_owners(&self, cache: &Cache, owners: Owners) -> Result<()> {
        create(cache, self.others.iter(), owners).await
    }
}

/// Returns the objects of these kinds, except those that Kubernetes creates in every namespace.
async fn objects(scenario: &Scenario, kinds: &str) -> Result<Vec<Value>> {
    let others = "--field-selector=metadata.name!=default,metadata.name!=kube-root-ca.crt";
    let list = scenario.kubectl(&["get", kinds, others, "--show-managed-fields", "--output=json"]).await?;
    let mut list: Value = serde_json::from_str(&list)?;
    Ok(serde_json::from_value(list["items"].take())?)
}

/// Like Velero, leaves alone an object that exists already.
async fn create(cache: &Cache, objects: impl Iterator<Item = &Value>, owners: Owners) -> Result<()> {
    let items: Vec<Value> = objects.map(|object| restorable(object.clone(), owners)).collect();
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string();
    let output = cache.kubernetes.try_kubectl(&["create", "--namespace", &cache.namespace, "-f", "-"], &list).await?;
    let mut errors = output.stderr.lines().filter(|line| !line.starts_with("Warning"));
    // Kubernetes garbage-collects a service account with a stale owner, and then rejects its pods.
    let lacks_account = |line: &str| owners == Owners::Stale && line.contains("error looking up service account");
    ensure!(errors.all(|line| line.contains("AlreadyExists") || lacks_account(line)), "{}", output.stderr);
    Ok(())
}

/// Removes what Kubernetes has assigned to the original.
fn restorable(mut object: Value, owners: Owners) -> Value {
    let assigned: [(&str, &[&str]); 4] = [
        ("", &["status"]),
        ("/metadata", &["namespace", "uid", "resourceVersion", "generation", "creationTimestamp", "generateName"]),
        ("/metadata/annotations", &["pv.kubernetes.io/bind-completed", "pv.kubernetes.io/bound-by-controller"]),
        ("/spec", &["nodeName", "volumeName"]),
    ];
    let mut removed = assigned.to_vec();
    if object["spec"]["clusterIP"] != "None" {
        removed.push(("/spec", &["clusterIP", "clusterIPs"]));
    }
    if owners == Owners::Removed {
        removed.push(("/metadata", &["ownerReferences"]));
    }
    for (pointer, names) in removed {
        if let Some(fields) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
            fields.retain(|name, _| !names.contains(&name.as_str()));
        }
    }
    object["metadata"]["labels"]["velero.io/restore-name"] = "nightly".into();
    object
}

/// Waits until all claims have volumes, and returns their folders on this machine.
async fn volume_folders(cache: &Cache) -> Result<BTreeMap<String, PathBuf>> {
    let volume_of = |(name, claim): (&String, &PersistentVolumeClaim)| {
        Some((name.clone(), claim.spec.as_ref()?.volume_name.clone()?))
    };
    let bound: Vec<(String, String)> = Wait::new("the claims to be bound", READY_LIMIT)
        .for_objects(cache.api(), cache.pod_selection(), |claims| Ok(claims.iter().map(volume_of).collect()))
        .await?;
    let volumes: Api<PersistentVolume> = Api::all(cache.kubernetes.client.clone());
    let mut folders = BTreeMap::new();
    for (claim, volume) in bound {
        let source = volumes.get(&volume).await?.spec.and_then(|spec| spec.host_path);
        folders.insert(claim, source.context("this needs the volumes of the local cluster")?.path.into());
    }
    Ok(folders)
}

async fn copy_files(from: &Path, to: &Path) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.args(["--archive", "--no-target-directory"]).arg(from).arg(to);
    run_successfully(copy, "").await.map(drop)
}

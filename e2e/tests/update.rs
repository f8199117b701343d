//! An update from an earlier version to this source tree, and the rollback. `make update` builds both versions.

#![allow(missing_docs)]

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::load::connection::{Command, Connection, Reply};
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, Kubernetes, operator, require_health};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::env;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(4);
/// The node of this source tree.
const IMAGE: &str = "localhost/mizuya/node:dev";
const EARLIER_IMAGE: &str = "localhost/mizuya/node:earlier";
/// Keys that only the earlier version writes.
const KEYS: usize = 2000;

/// First uninstalls any existing operator, with its caches.
#[tokio::test]
async fn an_update_and_its_rollback_keep_every_key_and_fail_no_command() -> Result<()> {
    let earlier = env::var("EARLIER_MANIFEST").context("EARLIER_MANIFEST is not set: run `make update`")?;
    let kubernetes = Kubernetes::connect().await?;
    for spec in [json!({ "replicas": 3, "auth": null }), json!({ "replicas": 3, "storage": {} })] {
        operator::uninstall(&kubernetes).await?;
        update_and_roll_back(&kubernetes, Path::new(&earlier), &spec).await.with_context(|| spec.to_string())?;
    }
    operator::uninstall(&kubernetes).await
}

async fn update_and_roll_back(kubernetes: &Kubernetes, earlier: &Path, spec: &Value) -> Result<()> {
    let has_volumes = spec.get("storage").is_some();
    operator::install_from(kubernetes, earlier).await?;
    let cache = Cache::named(kubernetes, "default", if has_volumes { "stored" } else { "updated" });
    cache.apply(spec).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let set = |key: usize| -> Command { vec!["SET".to_owned(), format!("earlier:{key}"), key.to_string()] };
    Connection::open(cache.service_address().await?)
        .await?
        .execute_all(&(0..KEYS).map(set).collect::<Vec<_>>())
        .await?;

    let pods = cache.pod_uids().await?;
    let load = RecordedLoad::start(&cache, Retries::Off).await?;
    operator::install(kubernetes).await?;
    cache.wait_for_status("availableImage", LIMIT, |image| image.contains(IMAGE)).await?;
    ensure!(cache.pod_uids().await? == pods, "the new operator restarted pods");
    roll(&cache, IMAGE, load).await?;
    roll(&cache, EARLIER_IMAGE, RecordedLoad::start(&cache, Retries::Off).await?).await?;

    // In a roll, the peers would make up for a volume that a node can't read.
    for image in [IMAGE, EARLIER_IMAGE].into_iter().filter(|_| has_volumes) {
        cache.scale(0).await?;
        cache.wait_for_pods(0, LIMIT).await?;
        cache.patch(&json!({ "image": image, "replicas": 3 })).await?;
        cache.wait_for_pods(3, LIMIT).await?;
        cache.wait_until_ready(LIMIT).await?;
        require_keys(&cache, image).await?;
    }

    let pods = cache.pod_uids().await?;
    operator::install_from(kubernetes, earlier).await?;
    cache.patch(&json!({ "logging": { "level": "warn" } })).await?;
    cache.wait_until_ready(LIMIT).await?;
    ensure!(cache.pod_uids().await? == pods, "the earlier operator restarted pods");
    require_keys(&cache, EARLIER_IMAGE).await?;
    require_health(kubernetes, &cache.namespace, &BTreeSet::new()).await
}

/// Replaces the pods with those of `image`, and then ends the load.
async fn roll(cache: &Cache, image: &str, load: RecordedLoad) -> Result<()> {
    let pods = cache.pod_names().await?;
    let before = cache.pod_uids().await?;
    cache.patch(&json!({ "image": image })).await?;
    for (pod, uid) in pods.iter().zip(&before) {
        cache.wait_for_replacement(pod, uid, LIMIT).await?;
    }
    cache.wait_until_ready(READY_LIMIT).await?;
    let outcome = load.finish(cache).await?;
    println!("{} to {image}: {outcome}", cache.name);
    outcome.require_no_errors()?;
    outcome.require_at_most_one_down(3)?;
    outcome.require_handover(&pods)?;
    require_keys(cache, image).await?;
    require_health(&cache.kubernetes, &cache.namespace, &BTreeSet::new()).await
}

async fn require_keys(cache: &Cache, image: &str) -> Result<()> {
    cache.wait_for_status("image", LIMIT, |running| running.contains(image)).await?;
    let reads: Vec<Command> = (0..KEYS).map(|key| vec!["GET".to_owned(), format!("earlier:{key}")]).collect();
    let mut found = 0;
    let count = |key: usize, reply| found += usize::from(reply == Reply::BulkString(key.to_string().into()));
    Connection::open(cache.service_address().await?).await?.exchange(&reads, count).await?;
    ensure!(found == KEYS, "{image} has {found} of {KEYS} keys");
    Ok(())
}

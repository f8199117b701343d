//! An update from an earlier version to this source tree, under load. `make update` builds both.

#![allow(missing_docs)]

use anyhow::{Context, Result, ensure};
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, Kubernetes, operator, require_health};
use serde_json::json;
use std::collections::BTreeSet;
use std::env;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(4);
/// The node of this source tree.
const IMAGE: &str = "localhost/mizuya/node:dev";

/// First uninstalls any existing operator, with its caches.
#[tokio::test]
async fn an_update_restarts_no_pod_and_a_roll_to_the_new_nodes_causes_no_client_errors() -> Result<()> {
    let earlier = env::var("EARLIER_MANIFEST").context("EARLIER_MANIFEST is not set: run `make update`")?;
    let kubernetes = Kubernetes::connect().await?;
    operator::uninstall(&kubernetes).await?;
    operator::install_from(&kubernetes, Path::new(&earlier)).await?;
    let cache = Cache::named(&kubernetes, "default", "updated");
    cache.apply(&json!({ "replicas": 3 })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let pods = cache.pod_names().await?;
    let before = cache.pod_uids().await?;
    let load = RecordedLoad::start(&cache, Retries::Off).await?;

    operator::install(&kubernetes).await?;
    cache.wait_for_status("availableImage", LIMIT, |image| image.contains(IMAGE)).await?;
    ensure!(cache.pod_uids().await? == before, "the new operator restarted pods");

    cache.patch(&json!({ "image": IMAGE })).await?;
    for (pod, uid) in pods.iter().zip(&before) {
        cache.wait_for_replacement(pod, uid, LIMIT).await?;
    }
    cache.wait_until_ready(READY_LIMIT).await?;
    let outcome = load.finish(&cache).await?;
    println!("{outcome}");
    outcome.require_no_errors()?;
    outcome.require_at_most_one_down(3)?;
    outcome.require_handover(&pods)?;
    require_health(&kubernetes, &cache.namespace, &BTreeSet::new()).await?;
    operator::uninstall(&kubernetes).await
}

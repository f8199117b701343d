//! The nodes' certificates renew by themselves, and deleted Secrets are repaired.

use anyhow::{Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::ResourceExt;
use kube::api::{EvictParams, PostParams};
use mizuya_e2e::load::Retries;
use mizuya_e2e::recording::RecordedLoad;
use mizuya_e2e::testbed::cache::secrets::{certificate_in, files_of};
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT, condition};
use mizuya_e2e::testbed::{Cache, Wait, scenario};
use mizuya_pki::{CA_CERTIFICATE, CA_KEY, CERTIFICATE, Files, NODE_FILES, fingerprint};
use serde_json::json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(8);
const DAY: Duration = Duration::from_hours(24);

#[test]
fn certificates_that_are_old_or_lack_one_secret_are_replaced_without_client_errors() {
    scenario("renewal", LIMIT, async |scenario| {
        let cache = scenario.cache("renewed");
        let _ballast = cache.create_full(&Ballast::small_spec(json!({ "replicas": 3 }))).await?;
        let load = RecordedLoad::start(&cache, Retries::Off).await?;
        let pods = cache.pod_uids().await?;
        let first = cache.secret_files(&cache.nodes_secret()).await?;
        let issued = certificate_in(&first, CERTIFICATE)?;
        ensure!(Duration::from_secs((issued.expires_at - issued.issued_at).try_into()?) == 90 * DAY, "{issued:?}");

        scenario.log("the certificates have 10 days left");
        for secret in cache.aged_secrets(80 * DAY).await? {
            cache.api::<Secret>().replace(&secret.name_any(), &PostParams::default(), &secret).await?;
        }
        let is_renewed =
            |files: &Files| certificate_in(files, CERTIFICATE).is_ok_and(|new| new.expires_at >= issued.expires_at);
        wait_for_secret(&cache, &cache.operator_secret(), is_renewed).await?;
        let renewed = wait_for_secret(&cache, &cache.nodes_secret(), is_renewed).await?;
        ensure!(renewed[CA_CERTIFICATE] == first[CA_CERTIFICATE], "a renewal has replaced the CA");
        wait_for_nodes_to_use_their_secret(&cache).await?;

        scenario.log("the CA's key is deleted");
        scenario.kubectl(&["delete", "secret", &cache.operator_secret()]).await?;
        let has_new_authority = |files: &Files| {
            let only = certificate_in(files, CA_CERTIFICATE).map(|authority| authority.pem.into_bytes());
            only.is_ok_and(|only| only == files[CA_CERTIFICATE] && only != first[CA_CERTIFICATE])
        };
        wait_for_secret(&cache, &cache.nodes_secret(), has_new_authority).await?;
        ensure!(cache.secret_files(&cache.operator_secret()).await?.contains_key(CA_KEY), "the CA has no key");
        wait_for_nodes_to_use_their_secret(&cache).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_service_addresses(3)?;
        outcome.require_no_errors()
    });
}

#[test]
fn certificates_are_repaired_without_losing_a_key_when_both_secrets_are_deleted_and_a_pod_is_evicted() {
    scenario("deleted-secrets", LIMIT, async |scenario| {
        let cache = scenario.cache("repaired");
        let _ballast = cache.create_full(&Ballast::small_spec(json!({ "replicas": 3 }))).await?;
        let load = RecordedLoad::start(&cache, Retries::Once).await?;
        let evicted = cache.pod(1);
        let before = cache.pod_uid(&evicted).await?;
        let repair = async {
            scenario.kubectl(&["delete", "secret", &cache.nodes_secret(), &cache.operator_secret()]).await?;
            let evict = async || Ok(cache.api::<Pod>().evict(&evicted, &EvictParams::default()).await.ok());
            Wait::new("the eviction to be allowed", READY_LIMIT).by_polling(evict).await?;
            cache.wait_for_replacement(&evicted, &before, READY_LIMIT).await?;
            scenario.log("the evicted pod is back");
            wait_for_nodes_to_use_their_secret(&cache).await?;
            cache.wait_until_ready(READY_LIMIT).await
        };
        // Two pods serve every key all the while, so the operator must not conclude otherwise from failed calls. Only
        // `PartitionsUnavailable` is a node's own report, which a stall on a busy machine can make true for a moment.
        let denial = cache.wait_for("Available=False", LIMIT, |object| {
            condition(object, "Available")
                .filter(|available| available.status == "False" && available.reason != "PartitionsUnavailable")
        });
        tokio::select! {
            repaired = repair => repaired?,
            denial = denial => anyhow::bail!("the status is wrong: {:?}", denial?),
        }
        let outcome = load.finish(&cache).await?;
        scenario.log(&outcome);
        outcome.require_at_most_one_down(3)?;
        outcome.require_correct()
    });
}

async fn wait_for_secret(cache: &Cache, name: &str, wanted: impl Fn(&Files) -> bool) -> Result<Files> {
    Wait::new(&format!("new content of Secret {name}"), READY_LIMIT)
        .for_object(cache.api(), name, |secret| Ok(secret.map(files_of).filter(&wanted)))
        .await
}

async fn wait_for_nodes_to_use_their_secret(cache: &Cache) -> Result<()> {
    let all_use_it = async || {
        // Until then, the Secret may be missing, or a node may refuse the new CA.
        let Ok(files) = cache.secret_files(&cache.nodes_secret()).await else { return Ok(None) };
        let Ok(statuses) = cache.node_statuses().await else { return Ok(None) };
        Ok(statuses.iter().all(|status| status.secrets == fingerprint(&files, &NODE_FILES)).then_some(()))
    };
    Wait::new("all nodes to use the files of their Secret", READY_LIMIT).by_polling(all_use_it).await
}

//! Caches that are managed by GitOps tools and autoscalers: Flux' kustomize-controller applies them, KEDA scales them,
//! and kstatus and Argo CD's health check assess their status. No program is mocked.

mod flux;
mod keda;

use anyhow::{Result, ensure};
use flux::Flux;
use keda::Keda;
use kube::core::DynamicObject;
use mizuya_e2e::autoscale::readers::Readers;
use mizuya_e2e::autoscale::{self, KEYS};
use mizuya_e2e::load::{Load, Retries};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::examples::paused_examples;
use mizuya_e2e::testbed::page::blocks;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario};
use mizuya_local_kubernetes::test_program;
use serde_json::json;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(10);

/// The first block of a language in the page about GitOps.
fn block(language: &str) -> Result<String> {
    Ok(blocks("gitops.md", language)?.swap_remove(0))
}

/// Returns the health that kstatus and Argo CD report for a cache, such as `Current Healthy`.
async fn health(cache: &Cache) -> Result<String> {
    assess(cache, &block("lua")?).await
}

/// Returns the health that kstatus reports, and Argo CD's health with its message.
async fn health_with_message(cache: &Cache) -> Result<String> {
    let check = format!("local health = (function()\n{}end)()", block("lua")?);
    assess(cache, &format!("{check}\nreturn {{ status = health.status .. ' ' .. health.message }}")).await
}

async fn assess(cache: &Cache, lua: &str) -> Result<String> {
    let folder = tempfile::tempdir()?;
    let check = folder.path().join("check.lua");
    std::fs::write(&check, lua)?;
    let program = tokio::task::spawn_blocking(|| test_program("health")).await??;
    let mut command = Command::new(program);
    command.arg(check);
    let health = run_successfully(command, &serde_json::to_string(&cache.object().await?)?).await?;
    Ok(health.trim().to_owned())
}

#[test]
fn health_is_understood_by_kstatus_and_argo_cd() {
    scenario("health", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let taken = scenario.cache("taken");
        scenario.kubectl(&["create", "service", "clusterip", "taken", "--tcp=80"]).await?;
        taken.apply(&json!({})).await?;
        taken.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(health(&taken).await? == "Failed Degraded", "{}", health(&taken).await?);

        let cache = scenario.cache("sessions");
        cache.apply(&json!({})).await?;
        cache.wait_for_condition("Reconciling", "True", READY_LIMIT).await?;
        ensure!(health(&cache).await? == "InProgress Progressing", "{}", health(&cache).await?);
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(health(&cache).await? == "Current Healthy", "{}", health(&cache).await?);

        let shows = async |problem: &str, argo_cd: &str| {
            let is_worst =
                |object: &DynamicObject| (object.data["status"]["problems"][0]["code"] == problem).then_some(());
            cache.wait_for(problem, LIMIT, is_worst).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            let health = health_with_message(&cache).await?;
            ensure!(health.starts_with(&format!("Current {argo_cd} {problem}: ")), "{health}");
            let table = scenario.kubectl(&["get", "cc", "sessions"]).await?;
            ensure!(table.contains(problem), "{table}");
            anyhow::Ok(())
        };
        scenario.log("a problem that harms no answer stops no sync");
        cache.patch(&json!({ "clientLimits": { "commandsPerSecond": { "nobody": 1 } } })).await?;
        shows("UsersDiffer", "Healthy").await?;
        scenario.log("stale answers do");
        scenario.apply_secret("database", json!({ "uri": "postgresql://nobody@127.0.0.1:1/shop" })).await?;
        let invalidation = json!({ "tables": [{ "name": "users", "keys": ["user:{id}"] }] });
        cache.patch(&json!({ "postgres": { "secretName": "database", "invalidation": invalidation } })).await?;
        shows("InvalidationStopped", "Degraded").await
    });
}

#[test]
fn flux_creates_changes_corrects_and_prunes_a_cache() {
    scenario("flux", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        let manifest = block("yaml")?;
        let flux = Flux::start(scenario).await?;
        flux.sync(&[("sessions.yaml", &manifest)]).await?;
        ensure!(health(&cache).await? == "Current Healthy", "Flux did not wait for the cache");

        scenario.log("a manual change is reverted");
        cache.patch(&json!({ "replicas": 2 })).await?;
        flux.sync(&[("sessions.yaml", &manifest)]).await?;
        cache.wait_for("3 nodes", READY_LIMIT, |object| size(object, "3/3")).await?;

        scenario.log("without replicas in the file, the size stays, also the one of an autoscaler");
        let larger = manifest.replace("replicas: 3", "replicas: 4");
        flux.sync(&[("sessions.yaml", &larger)]).await?;
        cache.wait_for("4 nodes", READY_LIMIT, |object| size(object, "4/4")).await?;
        let unmanaged = manifest.replace("  replicas: 3", "  mode: ha");
        flux.sync(&[("sessions.yaml", &unmanaged)]).await?;
        cache.wait_for_status("replicasFrom", READY_LIMIT, |from| from == "default").await?;
        cache.wait_for_pods(4, READY_LIMIT).await?;
        cache.scale(2).await?;
        cache.wait_for("2 nodes", LIMIT, |object| size(object, "2/2")).await?;
        flux.sync(&[("sessions.yaml", &unmanaged)]).await?;
        cache.wait_for_pods(2, READY_LIMIT).await?;

        scenario.log("the cache goes with its file");
        flux.sync(&[("other.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: other}}")]).await?;
        cache.wait_for_pods(0, READY_LIMIT).await
    });
}

#[test]
fn flux_finds_no_drift_in_any_example() {
    scenario("flux-examples", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let examples = paused_examples()?;
        let documents = examples.iter().map(serde_yaml_ng::to_string).collect::<Result<Vec<_>, _>>()?;
        let flux = Flux::start(scenario).await?;
        // Paused caches never become healthy.
        flux.configure(&json!({ "interval": "5s", "wait": false })).await?;
        flux.sync(&[("examples.yaml", &documents.join("---\n"))]).await?;
        let twice = async || {
            let comparisons = flux.comparisons()?;
            ensure!(comparisons.corrected == 0, "{comparisons:?}");
            Ok((comparisons.unchanged >= 2 * examples.len()).then_some(()))
        };
        Wait::new("Flux to compare each example twice", READY_LIMIT).by_polling(twice).await
    });
}

#[test]
fn a_cache_that_flux_applies_sizes_itself_without_drift() {
    scenario("flux-autoscaling", 2 * LIMIT, async |scenario| {
        let cache = scenario.cache("pages");
        let manifest = cache.manifest(&autoscale::spec());
        let flux = Flux::start(scenario).await?;
        flux.configure(&json!({ "interval": "5s" })).await?;
        autoscale::follow_working_set(&cache, async || flux.sync(&[("pages.yaml", &manifest)]).await, None).await?;
        let comparisons = flux.comparisons()?;
        scenario.log(format!("{comparisons:?}"));
        ensure!(comparisons.corrected == 0 && comparisons.unchanged > 20, "{comparisons:?}");
        Ok(())
    });
}

#[test]
fn keda_follows_the_recommendation_through_prometheus() {
    scenario("keda", 2 * LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        let mut spec = autoscale::spec();
        spec["autoscaling"].take();
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let keda = Keda::start(scenario).await?;
        let followed = follow_keda(scenario, &cache, &keda).await;
        keda.stop(followed).await
    });
}

async fn follow_keda(scenario: &Scenario, cache: &Cache, keda: &Keda<'_>) -> Result<()> {
    let scaled_object = blocks("gitops.md", "yaml")?.swap_remove(1);
    let scaled_object = scaled_object.replace("prometheus.monitoring.svc:9090", &keda.prometheus.to_string());
    scenario.apply(&scaled_object.replace("shop", &scenario.namespace)).await?;
    let load = Load::start(cache.load_options(Retries::Off).await?).await?;
    let mut readers = Readers::start(cache.service_address().await?, 2 * KEYS);
    let ready = |object: &DynamicObject| object.data.pointer("/status/readyReplicas")?.as_u64();
    cache.wait_for("5 nodes", LIMIT, |object| ready(object).filter(|nodes| *nodes >= 5)).await?;
    scenario.log("the cache has grown");
    readers.set_working_set(KEYS);
    cache.wait_for("3 nodes", LIMIT, |object| size(object, "3/3")).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    readers.take_hit_ratio().await?;
    let report = load.finish(&cache.pod_addresses().await?).await?;
    scenario.log(&report);
    ensure!(report.is_correct() && report.errors == 0, "the checked load has failed");
    Ok(())
}

fn size(object: &DynamicObject, ready: &str) -> Option<()> {
    (object.data.pointer("/status/ready")? == ready).then_some(())
}

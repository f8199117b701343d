//! The operator writes nothing when nothing has to change.

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{Patch, PatchParams};
use kube::core::DynamicObject;
use kube::{Api, ResourceExt};
use mizuya_e2e::testbed::audit_log::{AuditLog, Write};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::{Cache, Scenario, Wait, scenario, wait};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the test watches for writes to an idle cache.
const AT_REST: Duration = Duration::from_mins(5);
/// How long the operator may take to write the events of a status.
const LAST_EVENTS: Duration = Duration::from_secs(3);
/// How long the test watches the cache's children after the same YAML was applied again.
const AFTER_REAPPLY: Duration = Duration::from_secs(30);
/// How soon the operator must revert a manual change (rule O14, only differences).
const REVERT_LIMIT: Duration = Duration::from_secs(10);
/// The kinds of a CacheCluster's children.
const CHILDREN: &str = "statefulsets,services,configmaps,secrets,poddisruptionbudgets,networkpolicies,serviceaccounts";

#[test]
fn a_cache_at_rest_is_not_written_to_for_five_minutes() {
    scenario("at-rest", Duration::from_secs(1000), async |scenario| {
        let creation = AuditLog::from_now()?;
        let cache = settled(scenario).await?;
        ensure!(
            !creation.operator_writes(&scenario.namespace)?.is_empty(),
            "the audit log lacks the operator's writes"
        );
        // The last status is visible before its events are written.
        let audit = Wait::new("the operator to write nothing for a while", READY_LIMIT)
            .by_polling(async || {
                let audit = AuditLog::from_now()?;
                tokio::time::sleep(LAST_EVENTS).await;
                Ok(audit.operator_writes(&scenario.namespace)?.is_empty().then_some(audit))
            })
            .await?;
        watch_for(AT_REST, &cache).await?;
        let lines: Vec<_> = audit.operator_writes(&scenario.namespace)?.iter().map(Write::summary).collect();
        ensure!(lines.is_empty(), "{} writes in {} s:\n{}", lines.len(), AT_REST.as_secs(), lines.join("\n"));
        scenario.log(format!("writes of the operator in {} s: 0", AT_REST.as_secs()));
        Ok(())
    });
}

#[test]
fn a_cache_that_is_applied_again_changes_no_child() {
    scenario("reapply", Duration::from_secs(400), async |scenario| {
        let cache = settled(scenario).await?;
        let before = versions(scenario).await?;
        ensure!(before.len() >= 8, "only these children: {:?}", before.keys());
        cache.apply(&json!({})).await?;
        watch_for(AFTER_REAPPLY, &cache).await?;
        let after = versions(scenario).await?;
        let changed: Vec<_> = after.iter().filter(|(name, version)| before.get(*name) != Some(version)).collect();
        ensure!(changed.is_empty() && after.len() == before.len(), "changed: {changed:?}");
        Ok(())
    });
}

#[test]
fn a_cache_reverts_manual_changes_of_its_fields_and_keeps_other_fields() {
    scenario("manual-change", Duration::from_secs(400), async |scenario| {
        let cache = settled(scenario).await?;
        let services: Api<Service> = cache.api();
        let note = json!({ "metadata": { "annotations": { "example.com/note": "mine" } } });
        services.patch(&cache.name, &PatchParams::default(), &Patch::Merge(note)).await?;
        let port = r#"[{ "op": "replace", "path": "/spec/ports/0/targetPort", "value": 9 }]"#;
        scenario.kubectl(&["patch", "service", &cache.name, "--type=json", "-p", port]).await?;
        Wait::new("the port to be right again", REVERT_LIMIT)
            .for_object(services.clone(), &cache.name, |service| {
                Ok(service.filter(|service| target_port(service) != Some(json!(9))).map(drop))
            })
            .await?;

        let settings: Api<ConfigMap> = cache.api();
        let name = format!("{}-settings", cache.name);
        let rendered = settings.get(&name).await?.data;
        let edit =
            json!({ "data": { rendered.iter().flatten().next().context("no settings")?.0: "changed: manually" } });
        settings.patch(&name, &PatchParams::default(), &Patch::Merge(edit)).await?;
        Wait::new("the settings to be right again", REVERT_LIMIT)
            .for_object(settings, &name, |settings| Ok(settings.filter(|settings| settings.data == rendered).map(drop)))
            .await?;

        watch_for(AFTER_REAPPLY, &cache).await?;
        let note = services.get(&cache.name).await?.annotations().get("example.com/note").cloned();
        ensure!(note.as_deref() == Some("mine"), "the note is {note:?}");
        Ok(())
    });
}

/// Creates a cache and waits until its status has statistics and its last event was written. After that the operator
/// has no reason to write.
async fn settled(scenario: &Scenario) -> Result<Cache> {
    let cache = scenario.cache("resting");
    cache.apply(&json!({})).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let statistics = |object: &DynamicObject| object.data.pointer("/status/statistics").map(drop);
    cache.wait_for("statistics in its status", Duration::from_secs(90), statistics).await?;
    // The operator writes this event after the status.
    scenario.wait_for_event(READY_LIMIT, |event| event.starts_with("Ready: ")).await?;
    Ok(cache)
}

/// Prints changes of the object for this long. Fails if it is not ready at the end.
async fn watch_for(time: Duration, cache: &Cache) -> Result<()> {
    let selection = kube::runtime::watcher::Config::default().fields(&format!("metadata.name={}", cache.name));
    let events = wait::events(cache.clusters(), selection);
    let follow = events.for_each(|event| {
        if let kube::runtime::watcher::Event::Apply(object) = event {
            println!("{}: {}", cache.name, object.data["status"]);
        }
        std::future::ready(())
    });
    // The test needs to wait here, to see that nothing happens.
    ensure!(tokio::time::timeout(time, follow).await.is_err(), "the watch ended early");
    let object = cache.object().await?;
    ensure!(
        mizuya_e2e::testbed::cache::has_condition(&object, "Ready", "True"),
        "not ready: {}",
        object.data["status"]
    );
    Ok(())
}

/// The version of every child.
async fn versions(scenario: &Scenario) -> Result<BTreeMap<String, String>> {
    let list: Value = serde_json::from_str(&scenario.kubectl(&["get", CHILDREN, "-o", "json"]).await?)?;
    let mut versions = BTreeMap::new();
    for item in list["items"].as_array().into_iter().flatten() {
        let owned = item.pointer("/metadata/ownerReferences/0/kind").is_some_and(|kind| kind == "CacheCluster");
        if owned {
            let name = format!("{}/{}", item["kind"], item["metadata"]["name"]);
            // The resource version also changes with the status, which Kubernetes writes.
            let metadata = &item["metadata"];
            let version = metadata.get("generation").unwrap_or(&metadata["resourceVersion"]);
            versions.insert(name, version.to_string());
        }
    }
    Ok(versions)
}

fn target_port(service: &Service) -> Option<Value> {
    let port = service.spec.as_ref()?.ports.as_ref()?.first()?.target_port.clone()?;
    serde_json::to_value(port).ok()
}

//! The commands and examples of the documentation work as they are written.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::examples::paused_examples;
use mizuya_e2e::testbed::page::run_page;
use mizuya_e2e::testbed::{Wait, scenario};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(10);

#[test]
fn documents_quickstart_works_as_written() {
    scenario("documents-quickstart", LIMIT, async |scenario| {
        run_page(&scenario.kubernetes, &scenario.namespace, "quickstart.md", &[], &[]).await
    });
}

#[test]
fn documents_security_works_as_written() {
    scenario("documents-security", LIMIT, async |scenario| {
        run_page(
            &scenario.kubernetes,
            &scenario.namespace,
            "security.md",
            &[("3320 >", "3321:3320 >"), ("-p 3320", "-p 3321")],
            &[],
        )
        .await
    });
}

#[test]
fn documents_operations_work_as_written() {
    scenario("documents-operations", LIMIT, async |scenario| -> Result<()> {
        let cache = scenario.cache("sessions");
        cache.apply(&json!({ "replicas": 3 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        run_page(&scenario.kubernetes, &scenario.namespace, "operations.md", &[], &[]).await
    });
}

#[test]
fn documents_examples_are_accepted_and_leave_no_difference_for_gitops_tools() {
    scenario("documents-examples", LIMIT, async |scenario| {
        scenario.ends_with_a_broken_cache();
        let examples = paused_examples()?;
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": examples }).to_string();
        let server_side = |verb| [verb, "--server-side", "--namespace", &scenario.namespace, "-f", "-"];
        scenario.kubernetes.kubectl_with_input(&server_side("apply"), &list).await?;
        for example in &examples {
            let cache = scenario.cache(example["metadata"]["name"].as_str().context("a name")?);
            cache.wait_until_observed(READY_LIMIT).await?;
            let stored = &cache.object().await?.data["spec"];
            ensure!(includes(stored, &example["spec"]), "{example} is stored as {stored}");
        }
        // kubectl reads each object twice, so a status that the operator writes in between appears as a difference.
        let without_status_change = async || {
            let diff = scenario.kubernetes.try_kubectl(&server_side("diff"), &list).await?;
            Ok((!diff.stdout.contains("+  resourceVersion:")).then_some(diff))
        };
        let diff = Wait::new("the statuses to settle", READY_LIMIT).by_polling(without_status_change).await?;
        ensure!(diff.success && diff.stdout.is_empty(), "{}{}", diff.stdout, diff.stderr);
        scenario.log(format!("{} examples", examples.len()));
        Ok(())
    });
}

/// Compares as tools without a dry run do: an object may have further fields, but a list must be equal as a whole.
fn includes(stored: &Value, applied: &Value) -> bool {
    match applied.as_object() {
        Some(fields) => fields.iter().all(|(name, field)| includes(&stored[name], field)),
        None => stored == applied,
    }
}

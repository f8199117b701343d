//! The commands and examples of the documentation work as they are written.

use anyhow::{Context, Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::examples::paused_examples;
use mizuya_e2e::testbed::idle_pod::IdlePod;
use mizuya_e2e::testbed::page::run_page;
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Wait, scenario};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::process::Command;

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

/// The local cluster has no CSI driver, so copies of the volumes' folders stand in for the `VolumeSnapshot` objects.
#[test]
fn documents_backup_restores_the_keys_the_password_and_the_ca() {
    scenario("documents-backup", LIMIT, async |scenario| {
        let cache = scenario.cache("sessions");
        cache.apply(&json!({ "replicas": 3, "storage": {}, "auth": {}, "tls": {} })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let keys: Vec<String> = (0..100).map(|key| format!("key:{key}")).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), "kept"]);
        cache.call_as_bound(&std::iter::once("MSET").chain(pairs).collect::<Vec<_>>()).await?;
        let connection = cache.secret_files("sessions-connection").await?;
        let uid = cache.object().await?.metadata.uid;

        // Without a pod, a claim gets its volume only if it names a machine.
        let wait = "kubectl annotate pvc/$claim volume.kubernetes.io/selected-node=\"$(kubectl get nodes \
                    -o jsonpath='{.items[-1].metadata.name}')\"\nkubectl wait pvc/$claim --for=jsonpath='{.status.phase}'=Bound --timeout=3m";
        let folder = "\"$(kubectl get pv \"$(kubectl get pvc $claim -o jsonpath='{.spec.volumeName}')\" \
                      -o jsonpath='{.spec.hostPath.path}')\"";
        let save = format!("cp --archive {folder} $claim\n  : <<END\napiVersion: snapshot");
        let load = format!("END\n{wait}\ncp --archive --no-target-directory $claim {folder}\n");
        let source =
            "  dataSource: { apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: $claim-backup }\nEND\n";
        let replace = [
            ("kubectl create -f - <<END\napiVersion: snapshot", save.as_str()),
            ("kubectl wait volumesnapshot", ": volumesnapshot"),
            (source, load.as_str()),
        ];
        run_page(&scenario.kubernetes, &scenario.namespace, "backup.md", &replace, &[]).await?;

        ensure!(cache.object().await?.metadata.uid != uid, "the cache was not replaced");
        ensure!(cache.secret_files("sessions-connection").await? == connection, "clients need other credentials");
        let exists: Vec<&str> = std::iter::once("EXISTS").chain(keys.iter().map(String::as_str)).collect();
        let found = cache.call_as_bound(&exists).await?;
        ensure!(found == "100", "{found} of 100 keys are back");
        cache.wait_for_condition("Degraded", "False", READY_LIMIT).await?;

        scenario.log("the same steps, but the volumes come back empty");
        scenario.ends_with(&["PartitionsLost"]);
        let without_data = [replace[0], replace[1], (source, "END\n")];
        run_page(&scenario.kubernetes, &scenario.namespace, "backup.md", &without_data, &[]).await?;
        let columns = scenario.kubectl(&["get", "cc", "sessions"]).await?;
        ensure!(columns.contains("PartitionsLost"), "{columns}");
        Ok(())
    });
}

/// The local cluster can't pull images, so this machine's `redis-cli` runs with the pod's network, variables and files.
#[test]
fn documents_client_of_the_production_sample_connects_with_password_and_tls() {
    scenario("documents-client", LIMIT, async |scenario| {
        let sample = |name: &str| -> Result<Value> {
            let path = source_tree().join("manifests/samples").join(name);
            Ok(serde_yaml_ng::from_str(&std::fs::read_to_string(path)?)?)
        };
        let production = sample("production.yaml")?;
        let cache = scenario.cache(production["metadata"]["name"].as_str().context("a name")?);
        let spec = &production["spec"];
        cache.apply(&json!({ "replicas": 1, "auth": spec["auth"], "tls": spec["tls"] })).await?;
        let mut client = sample("production-client.yaml")?;
        let container = &mut client["spec"]["template"]["spec"]["containers"][0];
        container["image"] = "localhost/mizuya/pause:1".into();
        let command = container["command"].take();
        scenario.apply(&client.to_string()).await?;
        cache.wait_until_ready(READY_LIMIT).await?;

        let pod = IdlePod::labelled(&scenario.kubernetes, &scenario.namespace, "production-client").await?;
        let line = command[2].as_str().and_then(|script| script.lines().find(|line| line.contains("redis-cli")));
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(line.context("a command")?.replace("/etc/cache", &pod.path("/etc/cache")));
        shell.envs(pod.environment()?.into_iter().filter(|(name, _)| name != "PATH"));
        let count =
            async || Ok(run_successfully(pod.with_dns(&shell), "").await.inspect_err(|it| scenario.log(it)).ok());
        let visits = Wait::new("the Service to lead to the pod", READY_LIMIT).by_polling(count).await?;
        ensure!(visits.trim() == "1", "{visits}");
        Ok(())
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

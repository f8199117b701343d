//! Operators that are installed for one namespace each.

use anyhow::{Result, ensure};
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::program::{built_programs, run_successfully};
use mizuya_e2e::testbed::{Cache, Kubernetes, operator, scenario};
use serde_json::json;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(8);

/// Each admission policy lets only its own operator remove pods. If the second install replaced the policy of the
/// first, the first cache would be unprotected, or its operator locked out.
#[test]
fn installs_for_two_namespaces_work_side_by_side() {
    scenario("installs", LIMIT, async |scenario| {
        let kubernetes = &scenario.kubernetes;
        let namespaces = ["first", "second"].map(|name| format!("{}-{name}", scenario.namespace));
        let mut manifests = String::new();
        for namespace in &namespaces {
            let mut program = Command::new(built_programs()?.join("mizuya-operator"));
            program.args(["manifests", "--without-crd", "--namespace", namespace, "--watch-namespace", namespace]);
            manifests += &run_successfully(program, "").await?;
        }
        let result = async {
            // The operator for all namespaces and its policies must not take part.
            operator::scale(kubernetes, 0).await?;
            let ours = format!("--selector={}", operator::PODS);
            kubernetes.kubectl(&["delete", "validatingadmissionpolicybindings", &ours]).await?;
            kubernetes.kubectl_with_input(&["apply", "--server-side", "-f", "-"], &manifests).await?;
            tokio::try_join!(scale_down(kubernetes, &namespaces[0]), scale_down(kubernetes, &namespaces[1]))
        };
        let result = Box::pin(result).await;
        let delete = ["delete", "--ignore-not-found", "--wait=false", "-f", "-"];
        let deleted = kubernetes.kubectl_with_input(&delete, &manifests).await;
        operator::install(kubernetes).await?;
        result.and(deleted).map(drop)
    });
}

async fn scale_down(kubernetes: &Kubernetes, namespace: &str) -> Result<()> {
    let cache = Cache::named(kubernetes, namespace, "own");
    cache.apply(&json!({ "replicas": 2 })).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    let by_hand = ["scale", "--namespace", namespace, "statefulset", &cache.name, "--replicas=1"];
    let refusal = kubernetes.try_kubectl(&by_hand, "").await?.stderr;
    ensure!(refusal.contains("lower spec.replicas"), "no policy protects the cache in {namespace}: {refusal}");
    cache.scale(1).await?;
    cache.wait_until_ready(READY_LIMIT).await?;
    cache.wait_for_pods(1, READY_LIMIT).await
}

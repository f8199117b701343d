//! The life of a release on a platform that has all rules at once: restricted Pod Security, a quota, a `LimitRange`,
//! default-deny, and the admission policies of OpenShift, Gatekeeper and Autopilot.

use crate::programs::Helm;
use crate::{SUCCESSOR, VERSION};
use anyhow::{Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::READY_LIMIT;
use mizuya_e2e::testbed::scenario::run_scenario;
use mizuya_e2e::testbed::{Kubernetes, Policy, Scenario, operator};
use serde_json::json;
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_mins(10);
const TWO_OPERATORS: [&str; 1] = ["--set=replicaCount=2"];

pub(crate) async fn run_the_production_sample(kubernetes: &Kubernetes, helm: &Helm) -> Result<()> {
    let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
    let metadata = json!({ "name": operator::NAMESPACE, "labels": labels });
    let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata });
    kubernetes.kubectl_with_input(&["apply", "-f", "-"], &namespace.to_string()).await?;
    helm.install(VERSION, &TWO_OPERATORS).await?;
    run_scenario("production", LIMIT, async |scenario| {
        enforce_rules(scenario).await?;
        scenario.apply(&fs::read_to_string(source_tree().join("manifests/samples/production.yaml"))?).await?;
        let cache = scenario.cache("production");
        cache.wait_until_ready(READY_LIMIT).await?;
        let changed = "-o=jsonpath={.spec.securityContext.runAsUser} {.spec.containers[0].resources.limits.memory}";
        let changed = scenario.kubectl(&["get", "pod/production-0", changed]).await?;
        ensure!(changed == "1000620000 1280Mi", "the policies did not apply: {changed}");
        ensure!(cache.call_as_bound(&["SET", "session:1", "kept"]).await? == "OK");

        scenario.log("the chart is upgraded during a roll");
        let [first, last] = [cache.pod_uid("production-0").await?, cache.pod_uid("production-2").await?];
        scenario.kubectl(&["annotate", "cc/production", "cache.mizuya.dev/restartedAt=now"]).await?;
        cache.wait_for_replacement("production-2", &last, LIMIT).await?;
        helm.upgrade(SUCCESSOR, &TWO_OPERATORS).await?;
        cache.wait_for_replacement("production-0", &first, LIMIT).await?;
        for replicas in [2, 3] {
            cache.scale(replicas).await?;
            cache.wait_for_recovery(replicas as usize, READY_LIMIT).await?;
        }
        ensure!(cache.call_as_bound(&["GET", "session:1"]).await? == "kept");
        let events = scenario.kubectl(&["get", "events", "--field-selector=involvedObject.kind=CacheCluster"]).await?;
        ensure!(!events.contains("ConfigRefused"), "{events}");
        // A new operator offers its image, and restarts no pod for it.
        scenario.ends_with(&["availableImage"]);
        scenario.require_health().await?;

        scenario.log("the cache outlives its operator, and the next one takes over");
        let pods = cache.pod_uids().await?;
        helm.uninstall().await?;
        ensure!(cache.call_as_bound(&["GET", "session:1"]).await? == "kept");
        ensure!(cache.pod_uids().await? == pods, "the pods went with the operator");
        helm.install(VERSION, &TWO_OPERATORS).await?;
        cache.patch(&json!({ "auth": null, "tls": null })).await?;
        cache.wait_until_ready(LIMIT).await?;
        let binding = cache.secret_files("production-connection").await?;
        ensure!(binding["uri"].starts_with(b"redis://default:") && !binding.contains_key("ca.crt"));
        Ok(())
    })
    .await
}

async fn enforce_rules(scenario: &Scenario) -> Result<()> {
    let limits = json!([{ "type": "Container", "max": { "memory": "2Gi" } }]);
    for (version, kind, spec) in [
        ("v1", "ResourceQuota", json!({ "hard": { "pods": 3, "requests.cpu": 2, "limits.memory": "4Gi" } })),
        ("v1", "LimitRange", json!({ "limits": limits })),
        ("networking.k8s.io/v1", "NetworkPolicy", json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] })),
    ] {
        let object = json!({ "apiVersion": version, "kind": kind, "metadata": { "name": "rules" }, "spec": spec });
        scenario.apply(&object.to_string()).await?;
    }
    let budgets = Policy { name: "budgets", resources: &["poddisruptionbudgets"], only: "true" };
    budgets.demand(scenario, "object.spec.maxUnavailable != 0", "a budget must allow a disruption").await?;
    let memory = Policy { name: "raise", resources: &["statefulsets"], only: "true" };
    memory.set(scenario, "/spec/template/spec/containers/0/resources/limits/memory", "'1280Mi'").await?;

    let range = "openshift.io/sa.scc.uid-range=1000620000/10000";
    scenario.kubectl(&["annotate", "namespace", &scenario.namespace, range]).await?;
    let workloads = Policy { name: "no-ids", resources: &["statefulsets"], only: "true" };
    let has_no_user = "!has(object.spec.template.spec.securityContext.runAsUser)";
    workloads.demand(scenario, has_no_user, "the platform assigns all IDs").await?;
    let pods = Policy { name: "assign", resources: &["pods"], only: "request.operation == 'CREATE'" };
    pods.set(scenario, "/spec/securityContext/runAsUser", "1000620000").await
}

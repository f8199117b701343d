//! Caches on platforms with rules of their own (rule O38, user IDs; rule O39, failed steps).

use anyhow::{Result, ensure};
use mizuya_e2e::source_tree;
use mizuya_e2e::testbed::cache::{Ballast, CLIENT_PORT, READY_LIMIT};
use mizuya_e2e::testbed::program::run_successfully;
use mizuya_e2e::testbed::{Authority, Cache, Policy, python_with_redis, scenario};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;
use tokio::process::Command;

const LIMIT: Duration = Duration::from_mins(8);

#[test]
fn platforms_that_assign_user_ids_get_pods_without_any() {
    scenario("user-ids", LIMIT, async |scenario| {
        let range = "openshift.io/sa.scc.uid-range=1000620000/10000";
        scenario.kubectl(&["annotate", "namespace", &scenario.namespace, range]).await?;
        let has_no_ids = ["runAsUser", "runAsGroup", "fsGroup"]
            .map(|field| format!("!has(object.spec.template.spec.securityContext.{field})"));
        let workloads = Policy { name: "no-ids", resources: &["statefulsets", "deployments"], only: "true" };
        workloads.demand(scenario, &has_no_ids.join(" && "), "the platform assigns all IDs").await?;
        // The local cluster's volumes ignore `fsGroup`, so the cache with volumes keeps the image's user.
        let only = "request.operation == 'CREATE' && object.metadata.labels['app.kubernetes.io/instance'] == 'secured'";
        let pods = Policy { name: "assign", resources: &["pods"], only };
        pods.set(scenario, "/spec/securityContext/runAsUser", "1000620000").await?;

        scenario.apply_secret("users", json!({ "default": "password" })).await?;
        scenario.apply_secret("certificate", Authority::new()?.sign("secured")?).await?;
        let secured =
            json!({ "replicas": 1, "auth": { "secretName": "users" }, "tls": { "secretName": "certificate" } });
        for (name, spec) in [("secured", secured), ("stored", json!({ "replicas": 1, "storage": {} }))] {
            scenario.cache(name).apply(&spec).await?;
            scenario.cache(name).wait_until_ready(READY_LIMIT).await?;
        }
        let user = scenario.kubectl(&["get", "pod/secured-0", "-o=jsonpath={.spec.securityContext.runAsUser}"]).await?;
        ensure!(user == "1000620000", "the policy did not apply: {user}");
        Ok(())
    });
}

#[test]
fn platforms_that_raise_the_memory_leave_a_full_cache_ready() {
    scenario("raised-memory", LIMIT, async |scenario| {
        let policy = Policy { name: "raise", resources: &["statefulsets"], only: "true" };
        policy.set(scenario, "/spec/template/spec/containers/0/resources/limits/memory", "'160Mi'").await?;
        let cache = scenario.cache("raised");
        let mut spec = Ballast::spec(json!({ "replicas": 1 }));
        spec["memory"] = json!({});
        spec["scaleDown"] = json!({});
        spec["resources"] = json!({ "limits": { "memory": "96Mi" } });
        let _ballast = cache.create_full(&spec).await?;
        let limit =
            scenario.kubectl(&["get", "pod/raised-0", "-o=jsonpath={.spec.containers[0].resources.limits.memory}"]);
        ensure!(limit.await? == "160Mi", "the policy did not apply");
        cache.patch(&json!({ "logging": { "level": "warn" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await
    });
}

#[test]
fn platforms_that_refuse_some_writes_block_no_other_step_and_a_late_zone_is_applied() {
    scenario("refused-writes", LIMIT, async |scenario| {
        let services = Policy { name: "services", resources: &["services"], only: "true" };
        services.demand(scenario, "!has(object.metadata.annotations.refused)", "no such annotation").await?;
        let cache = scenario.cache("refused");
        cache.apply(&json!({ "replicas": 2 })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;

        let only = "request.operation == 'UPDATE' && object.metadata.name == 'refused-2'";
        let zones = Policy { name: "zones", resources: &["pods"], only };
        zones.demand(scenario, "!object.metadata.?annotations[?'cache.mizuya.dev/zone'].hasValue()", "not yet").await?;
        cache.patch(&json!({ "replicas": 3, "service": { "annotations": { "refused": "true" } } })).await?;
        cache.wait_for("three nodes", READY_LIMIT, |it| (it.data["status"]["ready"] == "3/3").then_some(())).await?;
        let without_zone = cache.pod_uid("refused-2").await?;
        zones.lift(scenario).await?;
        cache.wait_for_replacement("refused-2", &without_zone, READY_LIMIT).await?;
        let stalled = cache.wait_for_condition("Stalled", "True", READY_LIMIT).await?;
        ensure!(stalled.message.contains("no such annotation"), "{stalled:?}");

        cache.patch(&json!({ "service": { "annotations": null } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let members = cache.node_status("refused-0").await?.members;
        ensure!(members.iter().all(|member| !member.zone.is_empty()), "{members:?}");
        Ok(())
    });
}

/// Restricted Pod Security, as in every scenario, and a quota, a `LimitRange`, default-deny and a policy for budgets.
#[test]
fn platforms_with_many_rules_run_roll_and_scale_the_production_sample() {
    scenario("production", LIMIT, async |scenario| {
        let limits = json!([{ "type": "Container", "max": { "memory": "2Gi" } }]);
        for (version, kind, spec) in [
            ("v1", "ResourceQuota", json!({ "hard": { "pods": 3, "requests.cpu": 2, "limits.memory": "3Gi" } })),
            ("v1", "LimitRange", json!({ "limits": limits })),
            (
                "networking.k8s.io/v1",
                "NetworkPolicy",
                json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] }),
            ),
        ] {
            let object = json!({ "apiVersion": version, "kind": kind, "metadata": { "name": "rules" }, "spec": spec });
            scenario.apply(&object.to_string()).await?;
        }
        let policy = Policy { name: "budgets", resources: &["poddisruptionbudgets"], only: "true" };
        policy.demand(scenario, "object.spec.maxUnavailable != 0", "a budget must allow a disruption").await?;
        scenario.apply(&fs::read_to_string(source_tree().join("manifests/samples/production.yaml"))?).await?;
        let cache = scenario.cache("production");
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(call_as_bound(&cache, &["SET", "session:1", "kept"]).await? == "OK");

        let first = cache.pod_uid("production-0").await?;
        scenario.kubectl(&["annotate", "cc/production", "cache.mizuya.dev/restartedAt=now"]).await?;
        cache.wait_for_replacement("production-0", &first, LIMIT).await?;
        for replicas in [2, 3] {
            cache.scale(replicas).await?;
            cache.wait_for_recovery(replicas as usize, READY_LIMIT).await?;
        }
        ensure!(call_as_bound(&cache, &["GET", "session:1"]).await? == "kept");
        let events = scenario.kubectl(&["get", "events", "--field-selector=involvedObject.kind=CacheCluster"]).await?;
        ensure!(!events.contains("ConfigRefused"), "{events}");

        cache.patch(&json!({ "auth": null, "tls": null })).await?;
        cache.wait_until_ready(LIMIT).await?;
        let binding = cache.secret_files("production-connection").await?;
        ensure!(binding["uri"].starts_with(b"redis://production.") && !binding.contains_key("password"));
        Ok(())
    });
}

/// Runs a command with nothing but the connection Secret, and checks the certificate's name as a client does.
async fn call_as_bound(cache: &Cache, command: &[&str]) -> Result<String> {
    const CLIENT: &str = "import redis, socket, sys\n\
        uri, authority, address, *command = sys.argv[1:]\n\
        resolve = socket.getaddrinfo\n\
        socket.getaddrinfo = lambda _host, _port, *rest: resolve(*address.rsplit(':', 1), *rest)\n\
        client = redis.from_url(uri, ssl_ca_data=authority, ssl_check_hostname=True, decode_responses=True)\n\
        client.response_callbacks.clear()\n\
        print(client.execute_command(*command), end='')";
    let name = cache.object().await?.data["status"]["binding"]["name"].as_str().unwrap_or_default().to_owned();
    let binding = cache.secret_files(&name).await?;
    let address = cache.reachable_address(&cache.pod(0), CLIENT_PORT).await?.to_string();
    let mut python = Command::new(python_with_redis().await?);
    python.args(["-c", CLIENT, str::from_utf8(&binding["uri"])?, str::from_utf8(&binding["ca.crt"])?, &address]);
    python.args(command);
    run_successfully(python, "").await
}

/// A value other than the default for each field of the spec.
fn every_field() -> Value {
    let table = json!({ "name": "users", "keys": ["user:{id}"] });
    json!({
        "auth": { "secretName": "users" },
        "autoscaling": { "maxReplicas": 5 },
        "clientLimits": { "maxConnections": 100 },
        "defaultTtl": "14d",
        "environment": "wan",
        "hotKeys": { "nearCacheTtl": "100ms" },
        "image": "localhost/mizuya/node:next",
        "imagePullSecrets": [{ "name": "registry" }],
        "isolation": "strict",
        "keyspaceEvents": "Egx",
        "leaveTimeout": "1m30s",
        "logging": { "level": "debug" },
        "maxConcurrentFills": 10,
        "memory": { "eviction": "lfu", "maxMemory": "0.125Gi" },
        "mode": "disabled",
        "network": { "policy": false },
        "olric": { "defaultMap": "other", "maps": [{ "name": "carts" }] },
        "origins": [{ "name": "api", "port": 8090, "url": "http://api" }],
        "partitions": 64,
        "paused": true,
        "placement": { "zones": "disabled" },
        "podTemplate": { "metadata": { "labels": { "team": "shop" } } },
        "ports": { "client": 4000 },
        "postgres": { "secretName": "database", "invalidation": { "tables": [table] } },
        "replication": { "factor": 3 },
        "resources": { "limits": { "memory": "512Mi" } },
        "rules": [{ "prefix": "session:", "evictLast": true }],
        "scaleDown": { "allowEviction": true },
        "service": { "type": "NodePort", "sourceRanges": ["203.0.113.0/24"] },
        "sizing": { "maxMissesAboveBestPercent": 20 },
        "storage": {},
        "tls": { "secretName": "certificate" },
        "update": { "automatic": true },
    })
}

/// The cache is stopped, so that every field may change. The operator writes its children all the same.
#[test]
fn platforms_with_the_shipped_roles_let_every_field_be_turned_on_and_off() {
    scenario("every-field", LIMIT, async |scenario| {
        let Value::Object(fields) = every_field() else { unreachable!() };
        let schema = "-o=jsonpath={.spec.versions[0].schema.openAPIV3Schema.properties.spec.properties}";
        let known: Value = scenario.kubectl(&["get", "crd/cacheclusters.cache.mizuya.dev", schema]).await?.parse()?;
        for name in known.as_object().into_iter().flatten().map(|(name, _)| name) {
            ensure!(name == "replicas" || fields.contains_key(name), "add {name} to this test");
        }
        scenario.apply_secret("users", json!({ "default": "password" })).await?;
        scenario.apply_secret("certificate", Authority::new()?.sign("fields")?).await?;
        let cache = scenario.cache("fields");
        let kinds = "statefulsets,daemonsets,deployments,services,serviceaccounts,networkpolicies,poddisruptionbudgets";
        let children_with = async |spec: Value| -> Result<String> {
            cache.apply_as_gitops_agent(&spec).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            scenario.kubectl(&["get", kinds, "--selector=app.kubernetes.io/instance=fields", "-o=name"]).await
        };
        let at_first = children_with(json!({ "replicas": 0 })).await?;
        for (name, value) in fields {
            scenario.log(&name);
            children_with(json!({ "replicas": 0, &name: value })).await?;
            let children = children_with(json!({ "replicas": 0 })).await?;
            ensure!(children == at_first, "after {name}: {children}");
        }
        children_with(json!({ "replicas": 1 })).await.map(drop)
    });
}

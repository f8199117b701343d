//! Caches on platforms with rules of their own (rule O38, user IDs; rule O39, failed steps).

use anyhow::{Result, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use mizuya_e2e::testbed::cache::{Ballast, READY_LIMIT, condition};
use mizuya_e2e::testbed::{Authority, Policy, scenario};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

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
        spec["changes"] = json!({});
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
fn platforms_that_raise_the_memory_of_new_pods_keep_it_when_the_cpu_changes() {
    scenario("raised-pods", LIMIT, async |scenario| {
        let policy = Policy { name: "raise", resources: &["pods"], only: "request.operation == 'CREATE'" };
        policy.set(scenario, "/spec/containers/0/resources/limits/memory", "'160Mi'").await?;
        let cache = scenario.cache("raised");
        let mut pods = BTreeSet::new();
        for (memory, cpu) in [("96Mi", "60m"), ("96Mi", "70m"), ("128Mi", "70m")] {
            let resources = json!({ "limits": { "memory": memory }, "requests": { "cpu": cpu } });
            cache.apply(&json!({ "replicas": 1, "resources": resources })).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            let amounts = "-o=jsonpath={.spec.containers[0].resources['limits.memory','requests.cpu']}";
            let amounts = scenario.kubectl(&["get", "pod/raised-0", amounts]).await?;
            ensure!(amounts == format!("160Mi {cpu}"), "with {memory} and {cpu}, the pod has {amounts}");
            pods.extend(cache.pod_uids().await?);
        }
        ensure!(pods.len() == 1, "the pod was replaced");
        Ok(())
    });
}

#[test]
fn platforms_start_no_pod_without_its_network_policy_or_on_a_foreign_volume() {
    scenario("no-pod", LIMIT, async |scenario| {
        let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
        let metadata = json!({ "name": "data-db-0" });
        let claim = json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec });
        scenario.apply(&claim.to_string()).await?;
        let cache = scenario.cache("db");
        let without_mask = json!({ "clients": [{ "ipBlock": { "cidr": "10.1.2.3" } }] });
        for (spec, expected) in [
            (json!({ "replicas": 1, "storage": {} }), "data-db-0 already exists"),
            (json!({ "replicas": 1, "storage": {}, "network": without_mask }), "10.1.2.3"),
        ] {
            cache.apply(&spec).await?;
            let is_expected = |stalled: &Condition| stalled.message.contains(expected);
            cache.wait_for(expected, READY_LIMIT, |it| condition(it, "Stalled").filter(is_expected)).await?;
            let workloads = scenario.kubectl(&["get", "statefulsets", "-o=name"]).await?;
            ensure!(workloads.is_empty(), "{expected}: {workloads}");
            cache.patch(&json!({ "network": without_mask })).await?;
            let labels = ["name=mizuya", "instance=db", "component=node", "managed-by=mizuya-operator"];
            for label in labels.map(|label| format!("app.kubernetes.io/{label}")) {
                scenario.kubectl(&["label", "pvc/data-db-0", &label]).await?;
            }
        }
        cache.patch(&json!({ "network": null })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;

        let manifest = tempfile::NamedTempFile::new()?;
        std::fs::write(&manifest, cache.manifest(&json!({ "replicas": 1 })))?;
        let plan = scenario.plugin("plan")?.arg("-f").arg(manifest.path()).output().await?;
        let plan = String::from_utf8(plan.stdout)?;
        ensure!(plan.contains("deletes data: volumes are deleted") && plan.contains("data-db-0"), "{plan}");
        Ok(())
    });
}

/// The objects exceed the namespace's quota in the operator's watch cache (rule O37).
#[test]
fn platforms_whose_tenant_floods_its_namespace_with_labelled_objects_still_run_its_cache() {
    scenario("flood", LIMIT, async |scenario| {
        let labels = json!({ "app.kubernetes.io/managed-by": "mizuya-operator" });
        // The small ones leave no room for the cache's own ConfigMap.
        for bytes in [700_000; 12].into_iter().chain([60_000; 12]).chain([5000; 12]).chain([200; 12]) {
            let metadata = json!({ "generateName": "flood-", "namespace": scenario.namespace, "labels": labels });
            let data = json!({ "a": "x".repeat(bytes) });
            let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
            let create = ["create", "--validate=false", "-f", "-"];
            scenario.kubernetes.kubectl_with_input(&create, &object.to_string()).await?;
        }
        let cache = scenario.cache("flooded");
        for replicas in [2, 1] {
            cache.apply(&json!({ "replicas": replicas })).await?;
            cache.wait_until_ready(READY_LIMIT).await?;
            cache.wait_for_pods(replicas, READY_LIMIT).await?;
        }
        Ok(())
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

/// Replays cloudnative-pg#10418, where a policy redirects images to a mirror and the operator replaces the pods for
/// ever, and mariadb-operator#1900, where a long name doesn't fit into a certificate.
#[test]
fn platforms_that_rewrite_images_restart_no_pod_of_a_cache_with_the_longest_name() {
    scenario("rewritten-images", LIMIT, async |scenario| {
        let policy = Policy { name: "mirror", resources: &["pods"], only: "request.operation == 'CREATE'" };
        let mirrored = "object.spec.containers[0].image.replace(':dev', ':next')";
        policy.set(scenario, "/spec/containers/0/image", mirrored).await?;
        let cache = scenario.cache(&"n".repeat(40));
        cache.apply(&json!({ "replicas": 2, "auth": {}, "tls": {} })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        let image = scenario.kubectl(&["get", "pod", &cache.pod(0), "-o=jsonpath={.spec.containers[0].image}"]).await?;
        ensure!(image.ends_with(":next"), "the policy did not apply: {image}");
        ensure!(cache.call_as_bound(&["SET", "key", "kept"]).await? == "OK");
        let pods = cache.pod_uids().await?;
        cache.patch(&json!({ "logging": { "level": "warn" } })).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.pod_uids().await? == pods, "a pod was replaced");
        Ok(())
    });
}

/// Replays kamaji#271 and kamaji#427, where a backup tool restores Secrets without their owner, and
/// mariadb-operator#1148, where retained volumes outlive the generated Secrets.
#[test]
fn platforms_that_restore_backups_keep_the_password_the_authority_and_the_keys() {
    scenario("backups", LIMIT, async |scenario| {
        let cache = scenario.cache("restored");
        let storage = json!({ "retention": { "whenDeleted": "Retain" } });
        let spec = json!({ "replicas": 1, "auth": {}, "tls": {}, "storage": storage });
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.call_as_bound(&["SET", "key", "kept"]).await? == "OK");
        let binding = cache.secret_files("restored-connection").await?;

        scenario.kubectl(&["delete", "cc", &cache.name, "--cascade=orphan"]).await?;
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.secret_files("restored-connection").await? == binding, "the password or the CA has changed");
        for secret in ["restored-password", "restored-client-ca", "restored-connection"] {
            let is_adopted = "--for=jsonpath={.metadata.ownerReferences[0].kind}=CacheCluster";
            scenario.kubectl(&["wait", "secret", secret, is_adopted, "--timeout=1m"]).await?;
        }

        scenario.kubectl(&["delete", "cc", &cache.name, "--cascade=foreground"]).await?;
        cache.wait_for_pods(0, READY_LIMIT).await?;
        cache.apply(&spec).await?;
        cache.wait_until_ready(READY_LIMIT).await?;
        ensure!(cache.call_as_bound(&["GET", "key"]).await? == "kept");
        Ok(())
    });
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
        "rules": [{ "prefix": "session:", "eviction": "last" }],
        "changes": { "allowEviction": true },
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

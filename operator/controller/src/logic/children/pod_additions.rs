//! Merges `spec.podTemplate` into the pods: labels, annotations, sidecars and so on (rule O17, schema limits).
//!
//! Only fields in [`ALLOWED`] can be set. All others are managed by the operator or have their own field in the spec.
//! An error names the offending path, and the pods keep their current template.

use k8s_openapi::{
    DeepMerge,
    api::core::v1::{PodSpec, PodTemplateSpec},
};
use serde_json::Value;

use super::{RenderError, config_map, pod_template::DATA_VOLUME};
use crate::{
    crd::{GROUP, PodTemplate},
    logic::names::{CONTAINER, Identity},
};

/// Pod spec fields that users may set. `ALLOWED_IN_NODE` lists the fields of the cache's own container.
const ALLOWED: [&str; 10] = [
    "containers",
    "dnsConfig",
    "dnsPolicy",
    "hostAliases",
    "initContainers",
    "runtimeClassName",
    "schedulerName",
    "securityContext",
    "shareProcessNamespace",
    "volumes",
];
const ALLOWED_IN_NODE: [&str; 4] = ["env", "name", "securityContext", "volumeMounts"];
/// For error messages: the spec field to use instead of a forbidden pod field.
const SPEC_ALTERNATIVES: [(&str, &str); 9] = [
    ("affinity", "spec.placement.affinity"),
    ("image", "spec.image"),
    ("imagePullSecrets", "spec.imagePullSecrets of the CacheCluster"),
    ("nodeSelector", "spec.placement.nodeSelector"),
    ("priorityClassName", "spec.placement.priorityClassName"),
    ("resources", "spec.resources"),
    ("terminationGracePeriodSeconds", "spec.leaveTimeout"),
    ("tolerations", "spec.placement.tolerations"),
    ("topologySpreadConstraints", "spec.placement.topologySpreadConstraints"),
];
/// Volume names reserved by the operator, including those that only some specs use.
const OUR_VOLUMES: [&str; 7] = ["config", "users", "tls", "storage-key", "loads", "warm-caches", DATA_VOLUME];
/// Path prefixes at which the operator mounts its volumes.
const OUR_FOLDERS: [&str; 2] = [config_map::FOLDER, config_map::DATA_FOLDER];
const MAX_BYTES: usize = 32 << 10;

/// Merges the user's additions into the operator's template.
pub fn add(template: &mut PodTemplateSpec, id: &Identity, additions: &PodTemplate) -> Result<(), RenderError> {
    let refuse = |problem: String| RenderError(format!("podTemplate.{problem}"));
    let metadata = template.metadata.get_or_insert_default();
    check_metadata(id, additions).map_err(refuse)?;
    metadata.labels.get_or_insert_default().extend(additions.metadata.labels.clone());
    metadata.annotations.get_or_insert_default().extend(additions.metadata.annotations.clone());
    if let Some(spec) = &additions.spec {
        let spec = parse(spec).map_err(refuse)?;
        template.spec.get_or_insert_default().merge_from(spec);
    }
    Ok(())
}

/// Rejects labels and annotations that would override the operator's own.
fn check_metadata(id: &Identity, additions: &PodTemplate) -> Result<(), String> {
    let is_ours = |key: &&String| key.starts_with(GROUP) || id.labels().contains_key(*key);
    let metadata = &additions.metadata;
    let labels = metadata.labels.keys().find(is_ours).map(|key| ("labels", key));
    match labels.or_else(|| metadata.annotations.keys().find(is_ours).map(|key| ("annotations", key))) {
        Some((kind, key)) => Err(format!("metadata.{kind}: {key} belongs to the operator: use another name")),
        None => Ok(()),
    }
}

fn parse(given: &Value) -> Result<PodSpec, String> {
    if given.to_string().len() > MAX_BYTES {
        return Err(format!("spec may have at most {MAX_BYTES} bytes: move files into a ConfigMap"));
    }
    check_fields(given, "spec", &ALLOWED)?;
    for container in given["containers"].as_array().into_iter().flatten().filter(|it| it["name"] == CONTAINER) {
        check_fields(container, &format!("spec.containers[{CONTAINER}]"), &ALLOWED_IN_NODE)?;
    }
    let mut given = given.clone();
    quantities_to_text(&mut given);
    let spec: PodSpec = serde_json::from_value(given.clone()).map_err(|error| format!("spec: {error}"))?;
    let known = serde_json::to_value(&spec).map_err(|error| format!("spec: {error}"))?;
    if let Some(path) = unknown_field(&given, &known, "spec") {
        return Err(format!("{path} is not a pod field: correct or remove it"));
    }
    check_names(&spec)?;
    Ok(spec)
}

fn check_fields(given: &Value, path: &str, allowed: &[&str]) -> Result<(), String> {
    let mut names = given.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let Some(name) = names.find(|name| !allowed.contains(name)) else { return Ok(()) };
    let alternative = SPEC_ALTERNATIVES.iter().find(|(field, _)| *field == name);
    let advice = alternative.map_or_else(|| "remove it".to_owned(), |(_, place)| format!("use {place}"));
    Err(format!("{path}.{name} belongs to the operator: {advice}. Allowed are {}", allowed.join(", ")))
}

/// Rejects volumes, variables and mounts that would override the operator's own.
fn check_names(spec: &PodSpec) -> Result<(), String> {
    let volume = spec.volumes.iter().flatten().find(|volume| OUR_VOLUMES.contains(&volume.name.as_str()));
    if let Some(volume) = volume {
        return Err(format!("spec.volumes[{}] has a name that the operator reserves: use another name", volume.name));
    }
    let path = format!("spec.containers[{CONTAINER}]");
    for container in spec.containers.iter().filter(|container| container.name == CONTAINER) {
        let is_ours = |name: &str| name == "POD_NAME" || name.starts_with("MIZUYA_");
        if let Some(variable) = container.env.iter().flatten().find(|variable| is_ours(&variable.name)) {
            return Err(format!("{path}.env[{}] belongs to the operator: remove it", variable.name));
        }
        let is_ours = |folder: &str| OUR_FOLDERS.iter().any(|ours| folder.starts_with(ours));
        if let Some(mount) = container.volume_mounts.iter().flatten().find(|mount| is_ours(&mount.mount_path)) {
            return Err(format!(
                "{path}.volumeMounts: {} belongs to the operator: use another mount path",
                mount.mount_path
            ));
        }
    }
    Ok(())
}

/// Returns the path of the first field that is not in the Kubernetes schema, such as `$patch`.
fn unknown_field(given: &Value, known: &Value, path: &str) -> Option<String> {
    match (given, known) {
        (Value::Object(given), Value::Object(known)) => {
            given.iter().filter(|(_, value)| !value.is_null()).find_map(|(name, value)| {
                let path = format!("{path}.{name}");
                if let Some(known) = known.get(name) { unknown_field(value, known, &path) } else { Some(path) }
            })
        }
        (Value::Array(given), Value::Array(known)) => {
            let mut items = given.iter().zip(known).enumerate();
            items.find_map(|(index, (given, known))| unknown_field(given, known, &format!("{path}[{index}]")))
        }
        _ => None,
    }
}

/// Converts numeric quantities to strings, so that `cpu: 1` parses like `cpu: "1"`.
fn quantities_to_text(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                match field.as_object_mut().filter(|_| name == "limits" || name == "requests") {
                    Some(quantities) => {
                        quantities.values_mut().filter(|it| it.is_number()).for_each(|it| *it = it.to_string().into())
                    }
                    None => quantities_to_text(field),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(quantities_to_text),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn added(additions: Value) -> Result<Value, String> {
        let id = Identity { name: "a".to_owned(), namespace: "b".to_owned(), uid: "c".to_owned() };
        let own = json!({
            "metadata": { "labels": id.labels() },
            "spec": {
                "securityContext": { "runAsUser": 65_532, "runAsNonRoot": true },
                "containers": [{ "name": CONTAINER, "image": "node:1", "env": [{ "name": "POD_NAME", "value": "x" }] }],
                "volumes": [{ "name": "config" }],
            },
        });
        let mut template = serde_json::from_value(own).unwrap();
        let additions = serde_json::from_value(additions).unwrap();
        add(&mut template, &id, &additions).map_err(|error| error.to_string())?;
        Ok(serde_json::to_value(template).unwrap())
    }

    #[test]
    fn labels_sidecars_and_security_are_added_to_the_operators_template() {
        let sidecar =
            json!({ "name": "proxy", "image": "proxy:1", "resources": { "limits": { "cpu": 1, "memory": "32Mi" } } });
        let template = added(json!({
            "metadata": { "labels": { "team": "shop" }, "annotations": { "linkerd.io/inject": "disabled" } },
            "spec": {
                "securityContext": { "runAsUser": 1000 },
                "containers": [sidecar, { "name": CONTAINER, "env": [{ "name": "TZ", "value": "UTC" }] }],
                "volumes": [{ "name": "scratch", "emptyDir": {} }],
            },
        }))
        .unwrap();
        assert_eq!(template["metadata"]["labels"]["team"], "shop");
        assert_eq!(template["metadata"]["labels"]["app.kubernetes.io/name"], "mizuya");
        assert_eq!(template["metadata"]["annotations"]["linkerd.io/inject"], "disabled");
        let spec = &template["spec"];
        assert_eq!(spec["securityContext"], json!({ "runAsUser": 1000, "runAsNonRoot": true }));
        assert_eq!(spec["containers"][0]["image"], "node:1");
        assert_eq!(spec["containers"][0]["env"].as_array().unwrap().len(), 2);
        assert_eq!(spec["containers"][1]["resources"]["limits"], json!({ "cpu": "1", "memory": "32Mi" }));
        assert_eq!(spec["volumes"][1]["name"], "scratch");
    }

    #[test]
    fn what_belongs_to_the_operator_is_refused_by_its_path() {
        let node =
            |field: &str, value: Value| json!({ "spec": { "containers": [{ "name": CONTAINER, field: value }] } });
        for (additions, error) in [
            (
                json!({ "metadata": { "labels": { "app.kubernetes.io/name": "x" } } }),
                "metadata.labels: app.kubernetes.io/name belongs",
            ),
            (
                json!({ "metadata": { "annotations": { "cache.mizuya.dev/zone": "x" } } }),
                "metadata.annotations: cache.mizuya.dev/zone",
            ),
            (
                json!({ "spec": { "terminationGracePeriodSeconds": 1 } }),
                "spec.terminationGracePeriodSeconds belongs to the operator: use spec.leave",
            ),
            (
                json!({ "spec": { "nodeSelector": {} } }),
                "spec.nodeSelector belongs to the operator: use spec.placement.nodeSelector",
            ),
            (
                json!({ "spec": { "imagePullSecrets": [{ "name": "registry" }] } }),
                "spec.imagePullSecrets belongs to the operator: use spec.imagePullSecrets of the CacheCluster",
            ),
            (
                json!({ "spec": { "hostNetwork": true } }),
                "spec.hostNetwork belongs to the operator: remove it. Allowed are containers,",
            ),
            (node("command", json!(["sh"])), "spec.containers[node].command belongs"),
            (node("livenessProbe", json!({})), "spec.containers[node].livenessProbe belongs"),
            (node("ports", json!([])), "spec.containers[node].ports belongs"),
            (
                node("resources", json!({})),
                "spec.containers[node].resources belongs to the operator: use spec.resources",
            ),
            (
                node("env", json!([{ "name": "MIZUYA_NAME", "value": "x" }])),
                "spec.containers[node].env[MIZUYA_NAME] belongs",
            ),
            (
                node("volumeMounts", json!([{ "name": "x", "mountPath": "/etc/mizuya/security" }])),
                "spec.containers[node].volumeMounts: /etc/mizuya/security",
            ),
            (json!({ "spec": { "volumes": [{ "name": "data", "emptyDir": {} }] } }), "spec.volumes[data] has a name"),
            (
                json!({ "spec": { "volumes": [{ "name": "x", "$patch": "delete" }] } }),
                "spec.volumes[0].$patch is not a pod field",
            ),
            (
                json!({ "spec": { "containers": [{ "name": "x", "imagee": "y" }] } }),
                "spec.containers[0].imagee is not a pod field",
            ),
            (json!({ "spec": { "containers": "x" } }), "spec: invalid type"),
            (json!({ "spec": { "dnsPolicy": "x".repeat(40_000) } }), "spec may have at most 32768 bytes"),
        ] {
            let found = added(additions.clone()).unwrap_err();
            assert!(found.starts_with(&format!("podTemplate.{error}")), "{additions}: {found}");
        }
    }
}

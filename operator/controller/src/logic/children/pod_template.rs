//! The pod template of the `StatefulSet`: one container with the cache node, and a volume with its settings,
//! certificates and zone.

use k8s_openapi::{
    api::core::v1::{PodTemplateSpec, TopologySpreadConstraint},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::LabelSelector},
};
use serde_json::{Value, json};

use super::{
    DesiredState, RenderError, config_map, loads,
    pod_size::{grace_period, memory_limit},
    remove_nulls, unless_empty, without_label,
};
use crate::{
    crd::{CacheClusterSpec, Mode, Resources, Zones},
    logic::{
        names::{
            CONTAINER, Child, RESTARTED_AT_ANNOTATION, SETTINGS_HASH_ANNOTATION, SURGE_LABEL, ZONE_ANNOTATION,
            ZONE_LABEL,
        },
        program_pod::{FILE_MODE, container_security},
        quantity,
    },
};

/// Kubernetes replaces a pod on a lost Kubernetes node after this time (rule O11, lost machines).
const LOST_NODE_SECONDS: i64 = 30;
/// CPU request of a node if the spec has neither request nor limit.
pub const DEFAULT_CPU: &str = "50m";
/// The image's group, which may write to the volumes unless the platform assigns another (rule O38, user IDs).
const GROUP: i64 = 65_532;
const CONFIG_VOLUME: &str = "config";
const ZONE_FILE: &str = "zone";
/// Set only in pods whose copies are placed by zone.
pub const ZONE_FILE_VARIABLE: &str = "MIZUYA_ZONE_FILE";
pub(super) const CPUS_VARIABLE: &str = "MIZUYA_CPUS";
/// Name of the volume claim for snapshots.
pub const DATA_VOLUME: &str = "data";
/// Name of the volume with the passwords.
pub const USERS_VOLUME: &str = "users";
/// Startup probe budget. A node answers probes while it loads its snapshot.
const START_SECONDS: i32 = 60;

/// Version of the template for new caches, and for caches that get a new image (rule O27, stable templates).
///
/// Any change to a template restarts its pods, so older versions must render as before. Give a change the next version
/// number and gate it on [`DesiredState::template_version`]. `tests/logic/pod_templates/` records each version
/// that changes the nodes' pods. Version 2 changes only the invalidation pod.
pub const NEWEST_VERSION: u32 = 2;

/// Renders the pod template. Any change to it causes a rolling restart.
pub fn render(desired: &DesiredState<'_>) -> Result<PodTemplateSpec, RenderError> {
    let of_cluster = desired.cluster.metadata.annotations.as_ref();
    let annotations = json!({
        SETTINGS_HASH_ANNOTATION: config_map::restart_hash(desired)?,
        RESTARTED_AT_ANNOTATION: of_cluster.and_then(|all| all.get(RESTARTED_AT_ANNOTATION)),
    });
    let metadata = json!({ "labels": desired.id.labels(), "annotations": annotations });
    let mut own = json!({ "metadata": metadata, "spec": pod(desired) });
    remove_nulls(&mut own);
    serde_json::from_value(own).map_err(|error| RenderError(error.to_string()))
}

fn pod(desired: &DesiredState<'_>) -> Value {
    let spec = &desired.cluster.spec;
    json!({
        "serviceAccountName": Child::ServiceAccount.name(&desired.id.name),
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": grace_period(spec).as_secs(),
        // Keeps the node from being PID 1, which would miss a SIGTERM that arrives before its handler is installed
        // (rule O3, grace period).
        "shareProcessNamespace": true,
        "securityContext": {
            "runAsNonRoot": true,
            "fsGroup": (spec.storage.is_some() && !desired.assigns_groups).then_some(GROUP),
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "containers": [container(desired)],
        "volumes": volumes(desired),
        "tolerations": tolerations(desired),
        "topologySpreadConstraints": spread(desired),
        "imagePullSecrets": unless_empty(&spec.image_pull_secrets),
        "affinity": spec.placement.affinity,
        "nodeSelector": unless_empty(&spec.placement.node_selector),
        "priorityClassName": spec.placement.priority_class_name,
    })
}

fn container(desired: &DesiredState<'_>) -> Value {
    let ports = desired.cluster.spec.ports;
    json!({
        "name": CONTAINER,
        "image": desired.image,
        "imagePullPolicy": "IfNotPresent",
        "args": ["--config", format!("{}/{}", config_map::FOLDER, config_map::FILE)],
        "env": environment(desired),
        "ports": [
            { "name": "redis", "containerPort": ports.client, "protocol": "TCP" },
            { "name": "peer", "containerPort": ports.gossip_port(), "protocol": "TCP" },
            { "name": "gossip", "containerPort": ports.gossip_port(), "protocol": "UDP" },
            { "name": "http", "containerPort": ports.http, "protocol": "TCP" },
        ],
        // A hung process is restarted after 30 s. A node that cannot serve gets no new connections after 3 s.
        "startupProbe": probe("/healthz", ports.http, 1, START_SECONDS),
        "livenessProbe": probe("/healthz", ports.http, 5, 6),
        "readinessProbe": probe("/readyz", ports.http, 1, 3),
        "resources": resources(desired),
        "securityContext": container_security(),
        "volumeMounts": mounts(desired),
    })
}

/// Returns the downward API path of the pod's zone: the user's label (`placement.zoneLabel`), or the annotation that
/// the operator writes (rule O13, zones). `None` if zones are disabled or unknown.
fn zone_field(desired: &DesiredState<'_>) -> Option<String> {
    let spec = &desired.cluster.spec;
    if spec.mode != Mode::Ha || spec.placement.zones == Zones::Disabled {
        return None;
    }
    let label = spec.placement.zone_label.as_ref().map(|label| format!("metadata.labels['{label}']"));
    label.or_else(|| desired.operator.reads_nodes.then(|| format!("metadata.annotations['{ZONE_ANNOTATION}']")))
}

fn mounts(desired: &DesiredState<'_>) -> Vec<Value> {
    let read_only = |name: &str, path: &str| json!({ "name": name, "mountPath": path, "readOnly": true });
    let storage = desired.cluster.spec.storage.as_ref();
    let data = storage.map(|_| json!({ "name": DATA_VOLUME, "mountPath": config_map::DATA_FOLDER }));
    let secrets = user_secrets(desired).map(|(name, folder, _)| read_only(name, folder));
    std::iter::once(read_only(CONFIG_VOLUME, config_map::FOLDER)).chain(secrets).chain(data).collect()
}

fn pod_field(path: &str) -> Value {
    json!({ "apiVersion": "v1", "fieldPath": path })
}

fn environment(desired: &DesiredState<'_>) -> Vec<Value> {
    let from_pod = |name: &str, path: &str| json!({ "name": name, "valueFrom": { "fieldRef": pod_field(path) } });
    let mut environment = vec![
        from_pod("POD_NAME", "metadata.name"),
        from_pod("POD_NAMESPACE", "metadata.namespace"),
        from_pod("MIZUYA_MACHINE", "spec.nodeName"),
        name_variable(&Child::PeersService.name(&desired.id.name)),
    ];
    if zone_field(desired).is_some() {
        environment.push(json!({ "name": ZONE_FILE_VARIABLE, "value": format!("{}/{ZONE_FILE}", config_map::FOLDER) }));
    }
    // The thread count is fixed at startup. Putting it in the template makes a change restart the pod.
    if let Some(cpus) = cpus(&desired.cluster.spec).filter(|cpus| *cpus > 1) {
        environment.push(json!({ "name": CPUS_VARIABLE, "value": cpus.to_string() }));
    }
    environment
}

/// Names the member after its pod and its headless Service. Uses the pod's actual namespace, so that a copy restored
/// elsewhere can't impersonate the original (rule O34, restores).
pub(super) fn name_variable(service: &str) -> Value {
    json!({ "name": "MIZUYA_NAME", "value": format!("$(POD_NAME).{service}.$(POD_NAMESPACE).svc") })
}

/// Returns the CPU limit that the user has set, or else the request, rounded up.
fn cpus(spec: &CacheClusterSpec) -> Option<u64> {
    let resources = spec.resources.as_ref()?;
    let cpus = resources.limits.get("cpu").or_else(|| resources.requests.get("cpu"))?;
    Some(quantity::millicores(cpus)?.div_ceil(1000))
}

fn probe(path: &str, port: i32, period: i32, failures: i32) -> Value {
    json!({
        "httpGet": { "path": path, "port": port },
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    })
}

fn resources(desired: &DesiredState<'_>) -> Value {
    let Resources { mut requests, mut limits } = desired.cluster.spec.resources.clone().unwrap_or_default();
    // A cache uses its memory permanently, so the request defaults to the limit.
    let memory = memory_limit(&desired.cluster.spec);
    limits.entry("memory".to_owned()).or_insert_with(|| memory.clone());
    requests.entry("memory".to_owned()).or_insert(memory);
    if !limits.contains_key("cpu") {
        requests.entry("cpu".to_owned()).or_insert_with(|| Quantity(DEFAULT_CPU.to_owned()));
    }
    json!({ "requests": requests, "limits": limits })
}

/// One projected volume with the settings file, the certificates in a folder below it, and the zone. Then a volume for
/// each Secret of the spec.
fn volumes(desired: &DesiredState<'_>) -> Vec<Value> {
    let cluster = &desired.id.name;
    let settings = json!({ "key": config_map::FILE, "path": config_map::FILE });
    let security = mizuya_pki::NODE_FILES.map(|name| json!({ "key": name, "path": format!("security/{name}") }));
    let mut sources = vec![
        json!({ "configMap": { "name": Child::Settings.name(cluster), "items": [settings] } }),
        json!({ "secret": { "name": Child::SecuritySecret.name(cluster), "items": security } }),
    ];
    if let Some(field) = zone_field(desired) {
        sources.push(json!({ "downwardAPI": { "items": [{ "path": ZONE_FILE, "fieldRef": pod_field(&field) }] } }));
    }
    let config = json!({ "name": CONFIG_VOLUME, "projected": { "defaultMode": FILE_MODE, "sources": sources } });
    let secrets = user_secrets(desired)
        .map(|(name, _, secret)| json!({ "name": name, "secret": { "secretName": secret, "defaultMode": FILE_MODE } }));
    std::iter::once(config).chain(secrets).collect()
}

/// Lists the Secrets of the spec's fields as (volume name, mount path, Secret name).
fn user_secrets(desired: &DesiredState<'_>) -> impl Iterator<Item = (&'static str, &'static str, String)> + use<> {
    let spec = &desired.cluster.spec;
    let users = spec.auth.as_ref().map(|auth| (USERS_VOLUME, config_map::USERS_FOLDER, desired.id.users_secret(auth)));
    let tls = spec.tls.as_ref().map(|tls| ("tls", config_map::TLS_FOLDER, desired.id.tls_secret(tls)));
    let storage = spec.storage.as_ref().and_then(|storage| storage.encryption_secret_name.clone());
    let storage = storage.map(|secret| ("storage-key", config_map::DATA_KEY.0, secret));
    let database = spec.loads().map(|loads| ("loads", loads::DATABASE_FOLDER, loads.secret_name.clone()));
    let warm_caches = spec.loads().and_then(|loads| loads.warm_caches_secret_name.clone());
    let warm_caches = warm_caches.map(|secret| ("warm-caches", loads::WARM_CACHES_FOLDER, secret));
    [users, tls, storage, database, warm_caches].into_iter().flatten()
}

fn tolerations(desired: &DesiredState<'_>) -> Vec<Value> {
    let seconds = LOST_NODE_SECONDS;
    let lost = |key| json!({ "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds });
    let own = [lost("node.kubernetes.io/not-ready"), lost("node.kubernetes.io/unreachable")];
    own.into_iter().chain(desired.cluster.spec.placement.tolerations.iter().map(|given| json!(given))).collect()
}

/// Returns the spec's constraints, or the default ones. They ignore the surge pod. Otherwise a restarting pod would
/// avoid the surge pod's Kubernetes node, which the roll would leave empty (rule O35, surge).
fn spread(desired: &DesiredState<'_>) -> Vec<TopologySpreadConstraint> {
    let given = &desired.cluster.spec.placement.topology_spread_constraints;
    let over = |key: &str| TopologySpreadConstraint {
        max_skew: 1,
        topology_key: key.to_owned(),
        when_unsatisfiable: "ScheduleAnyway".to_owned(),
        label_selector: Some(LabelSelector { match_labels: Some(desired.id.labels()), match_expressions: None }),
        ..TopologySpreadConstraint::default()
    };
    let mut constraints =
        if given.is_empty() { vec![over(ZONE_LABEL), over("kubernetes.io/hostname")] } else { given.clone() };
    for selector in constraints.iter_mut().filter_map(|constraint| constraint.label_selector.as_mut()) {
        selector.match_expressions.get_or_insert_default().push(without_label(SURGE_LABEL));
    }
    constraints
}

//! The pod template of the `StatefulSet`: one container with the cache node, and a volume with its settings,
//! certificates and zone.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        Capabilities, ConfigMapProjection, Container, ContainerPort, DownwardAPIProjection, DownwardAPIVolumeFile,
        EnvVar, EnvVarSource, HTTPGetAction, KeyToPath, ObjectFieldSelector, PodSecurityContext, PodSpec,
        PodTemplateSpec, Probe, ProjectedVolumeSource, ResourceRequirements, SeccompProfile, SecretProjection,
        SecretVolumeSource, SecurityContext, Toleration, TopologySpreadConstraint, Volume, VolumeMount,
        VolumeProjection,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{LabelSelector, ObjectMeta},
        util::intstr::IntOrString,
    },
};

use super::{
    DesiredState, RenderError, config_map, loads,
    pod_size::{grace_period, memory_limit},
    without_label,
};
use crate::{
    crd::{CacheClusterSpec, Mode, Resources, Zones},
    logic::{
        names::{
            CONTAINER, Child, RESTARTED_AT_ANNOTATION, SETTINGS_HASH_ANNOTATION, SURGE_LABEL, ZONE_ANNOTATION,
            ZONE_LABEL,
        },
        program_pod::FILE_MODE,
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
/// Name of the volume claim for snapshots.
pub const DATA_VOLUME: &str = "data";
/// Startup probe budget. A node answers probes while it loads its snapshot.
const START_SECONDS: i32 = 60;

/// Version of the template for new caches, and for caches that get a new image (rule O27, stable templates).
///
/// Any change to a template restarts its pods, so older versions must render as before. Give a change the next version
/// number and gate it on [`DesiredState::template_version`]. `tests/logic/pod_templates/` records each version.
pub const NEWEST_VERSION: u32 = 1;

/// Renders the pod template. Any change to it causes a rolling restart.
pub fn render(desired: &DesiredState<'_>) -> Result<PodTemplateSpec, RenderError> {
    Ok(PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(desired.id.labels()),
            annotations: Some(annotations(desired)?),
            ..ObjectMeta::default()
        }),
        spec: Some(pod(desired)),
    })
}

fn annotations(desired: &DesiredState<'_>) -> Result<BTreeMap<String, String>, RenderError> {
    let mut annotations = BTreeMap::from([(SETTINGS_HASH_ANNOTATION.to_owned(), config_map::restart_hash(desired)?)]);
    let restarted_at = desired.cluster.metadata.annotations.as_ref().and_then(|all| all.get(RESTARTED_AT_ANNOTATION));
    if let Some(at) = restarted_at {
        annotations.insert(RESTARTED_AT_ANNOTATION.to_owned(), at.clone());
    }
    Ok(annotations)
}

fn pod(desired: &DesiredState<'_>) -> PodSpec {
    let placement = &desired.cluster.spec.placement;
    let pull_secrets = &desired.cluster.spec.image_pull_secrets;
    PodSpec {
        service_account_name: Some(Child::ServiceAccount.name(&desired.id.name)),
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        termination_grace_period_seconds: Some(grace_period(&desired.cluster.spec).as_secs() as i64),
        // Keeps the node from being PID 1, which would miss a SIGTERM that arrives before its handler is installed
        // (rule O3, grace period).
        share_process_namespace: Some(true),
        security_context: Some(PodSecurityContext {
            run_as_non_root: Some(true),
            fs_group: (desired.cluster.spec.storage.is_some() && !desired.assigns_groups).then_some(GROUP),
            seccomp_profile: Some(SeccompProfile { type_: "RuntimeDefault".to_owned(), localhost_profile: None }),
            ..PodSecurityContext::default()
        }),
        containers: vec![container(desired)],
        volumes: Some(std::iter::once(volume(desired)).chain(secret_volumes(desired)).collect()),
        tolerations: Some(tolerations(desired)),
        topology_spread_constraints: Some(spread(desired)),
        image_pull_secrets: (!pull_secrets.is_empty()).then(|| pull_secrets.clone()),
        affinity: placement.affinity.clone(),
        node_selector: (!placement.node_selector.is_empty()).then(|| placement.node_selector.clone()),
        priority_class_name: placement.priority_class_name.clone(),
        ..PodSpec::default()
    }
}

fn container(desired: &DesiredState<'_>) -> Container {
    let ports = desired.cluster.spec.ports;
    let port = |name: &str, number: i32, protocol: &str| ContainerPort {
        name: Some(name.to_owned()),
        container_port: number,
        protocol: Some(protocol.to_owned()),
        ..ContainerPort::default()
    };
    Container {
        name: CONTAINER.to_owned(),
        image: Some(desired.image.clone()),
        image_pull_policy: Some("IfNotPresent".to_owned()),
        args: Some(vec!["--config".to_owned(), format!("{}/{}", config_map::FOLDER, config_map::FILE)]),
        env: Some(environment(desired)),
        ports: Some(vec![
            port("redis", ports.client, "TCP"),
            port("peer", ports.gossip_port(), "TCP"),
            port("gossip", ports.gossip_port(), "UDP"),
            port("http", ports.http, "TCP"),
        ]),
        // A hung process is restarted after 30 s. A node that cannot serve gets no new connections after 3 s.
        startup_probe: Some(probe("/healthz", ports.http, 1, START_SECONDS)),
        liveness_probe: Some(probe("/healthz", ports.http, 5, 6)),
        readiness_probe: Some(probe("/readyz", ports.http, 1, 3)),
        resources: Some(resources(desired)),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            read_only_root_filesystem: Some(true),
            capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
            ..SecurityContext::default()
        }),
        volume_mounts: Some(mounts(desired)),
        ..Container::default()
    }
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

fn mounts(desired: &DesiredState<'_>) -> Vec<VolumeMount> {
    let writable = |name: &str, path: &str| VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        ..VolumeMount::default()
    };
    let read_only = |name: &str, path: &str| VolumeMount { read_only: Some(true), ..writable(name, path) };
    let data = desired.cluster.spec.storage.as_ref().map(|_| writable(DATA_VOLUME, config_map::DATA_FOLDER));
    let secrets = user_secrets(desired).map(|(name, folder, _)| read_only(name, folder));
    std::iter::once(read_only(CONFIG_VOLUME, config_map::FOLDER)).chain(secrets).chain(data).collect()
}

fn environment(desired: &DesiredState<'_>) -> Vec<EnvVar> {
    let from_pod = |name: &str, path: &str| {
        let field = ObjectFieldSelector { api_version: Some("v1".to_owned()), field_path: path.to_owned() };
        let source = EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() };
        EnvVar { name: name.to_owned(), value: None, value_from: Some(source) }
    };
    // Use the pod's actual namespace, so that a copy restored elsewhere can't impersonate the original (rule O34,
    // restores).
    let name = format!("$(POD_NAME).{}.$(POD_NAMESPACE).svc", Child::PeersService.name(&desired.id.name));
    let mut environment = vec![
        from_pod("POD_NAME", "metadata.name"),
        from_pod("POD_NAMESPACE", "metadata.namespace"),
        from_pod("MIZUYA_MACHINE", "spec.nodeName"),
        EnvVar { name: "MIZUYA_NAME".to_owned(), value: Some(name), value_from: None },
    ];
    if zone_field(desired).is_some() {
        let value = Some(format!("{}/{ZONE_FILE}", config_map::FOLDER));
        environment.push(EnvVar { name: ZONE_FILE_VARIABLE.to_owned(), value, value_from: None });
    }
    // The thread count is fixed at startup. Putting it in the template makes a change restart the pod.
    if let Some(cpus) = cpus(&desired.cluster.spec).filter(|cpus| *cpus > 1) {
        environment.push(EnvVar { name: "MIZUYA_CPUS".to_owned(), value: Some(cpus.to_string()), value_from: None });
    }
    environment
}

/// Returns the CPU limit that the user has set, or else the request, rounded up.
fn cpus(spec: &CacheClusterSpec) -> Option<u64> {
    let resources = spec.resources.as_ref()?;
    let cpus = resources.limits.get("cpu").or_else(|| resources.requests.get("cpu"))?;
    Some(quantity::millicores(cpus)?.div_ceil(1000))
}

fn probe(path: &str, port: i32, period: i32, failures: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::Int(port),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period),
        timeout_seconds: Some(5),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}

fn resources(desired: &DesiredState<'_>) -> ResourceRequirements {
    let Resources { mut requests, mut limits } = desired.cluster.spec.resources.clone().unwrap_or_default();
    // A cache uses its memory permanently, so the request defaults to the limit.
    let memory = memory_limit(&desired.cluster.spec);
    limits.entry("memory".to_owned()).or_insert_with(|| memory.clone());
    requests.entry("memory".to_owned()).or_insert(memory);
    if !limits.contains_key("cpu") {
        requests.entry("cpu".to_owned()).or_insert_with(|| Quantity(DEFAULT_CPU.to_owned()));
    }
    ResourceRequirements { requests: Some(requests), limits: Some(limits), claims: None }
}

/// One projected volume with the settings file, the certificates in a folder below it, and the zone.
fn volume(desired: &DesiredState<'_>) -> Volume {
    let file = |key: &str, path: String| KeyToPath { key: key.to_owned(), path, mode: None };
    let settings = ConfigMapProjection {
        name: Child::Settings.name(&desired.id.name),
        items: Some(vec![file(config_map::FILE, config_map::FILE.to_owned())]),
        optional: None,
    };
    let security = SecretProjection {
        name: Child::SecuritySecret.name(&desired.id.name),
        items: Some(mizuya_pki::NODE_FILES.iter().map(|name| file(name, format!("security/{name}"))).collect()),
        optional: None,
    };
    let zone = zone_field(desired).map(|field_path| DownwardAPIProjection {
        items: Some(vec![DownwardAPIVolumeFile {
            path: ZONE_FILE.to_owned(),
            field_ref: Some(ObjectFieldSelector { api_version: Some("v1".to_owned()), field_path }),
            ..DownwardAPIVolumeFile::default()
        }]),
    });
    let mut sources = vec![
        VolumeProjection { config_map: Some(settings), ..VolumeProjection::default() },
        VolumeProjection { secret: Some(security), ..VolumeProjection::default() },
    ];
    sources.extend(zone.map(|zone| VolumeProjection { downward_api: Some(zone), ..VolumeProjection::default() }));
    Volume {
        name: CONFIG_VOLUME.to_owned(),
        projected: Some(ProjectedVolumeSource { default_mode: Some(FILE_MODE), sources: Some(sources) }),
        ..Volume::default()
    }
}

/// Lists the Secrets of the spec's fields as (volume name, mount path, Secret name).
fn user_secrets(desired: &DesiredState<'_>) -> impl Iterator<Item = (&'static str, &'static str, String)> + use<> {
    let spec = &desired.cluster.spec;
    let users = spec.auth.as_ref().map(|auth| ("users", config_map::USERS_FOLDER, desired.id.users_secret(auth)));
    let tls = spec.tls.as_ref().map(|tls| ("tls", config_map::TLS_FOLDER, desired.id.tls_secret(tls)));
    let storage = spec.storage.as_ref().and_then(|storage| storage.encryption_secret_name.clone());
    let storage = storage.map(|secret| ("storage-key", config_map::DATA_KEY.0, secret));
    let database = spec.loads().map(|loads| ("loads", loads::DATABASE_FOLDER, loads.secret_name.clone()));
    let warm_caches = spec.loads().and_then(|loads| loads.warm_caches_secret_name.clone());
    let warm_caches = warm_caches.map(|secret| ("warm-caches", loads::WARM_CACHES_FOLDER, secret));
    [users, tls, storage, database, warm_caches].into_iter().flatten()
}

fn secret_volumes(desired: &DesiredState<'_>) -> impl Iterator<Item = Volume> {
    user_secrets(desired).map(|(name, _, secret)| Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            default_mode: Some(FILE_MODE),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    })
}

fn tolerations(desired: &DesiredState<'_>) -> Vec<Toleration> {
    let lost = |key: &str| Toleration {
        key: Some(format!("node.kubernetes.io/{key}")),
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        toleration_seconds: Some(LOST_NODE_SECONDS),
        value: None,
    };
    let own = [lost("not-ready"), lost("unreachable")];
    own.into_iter().chain(desired.cluster.spec.placement.tolerations.iter().cloned()).collect()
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

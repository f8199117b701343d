//! Names and labels of everything that belongs to a CacheCluster: its children, its pods, and the members of the cache.
//!
//! For a CacheCluster `quickstart` in the namespace `default`, the pod with ordinal 2 is `quickstart-2`, and the cache
//! node in it is the member `quickstart-2.quickstart-peers.default.svc`. A restarted pod keeps both names.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::{apps, core, networking, policy},
    apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, ObjectMeta, OwnerReference},
};
use kube::core::ApiResource;
use serde_json::{Value, json};

use crate::crd::{API_VERSION, Auth, CacheCluster, CacheClusterSpec, KIND, Tls};

/// Value of `app.kubernetes.io/managed-by`, and the field manager of every write.
pub const MANAGER: &str = "mizuya-operator";
/// Label of a pod whose node has been drained. The disruption budget ignores such a pod, so it can be evicted while all
/// others stay protected (see [`super::plan::rolling_restart`]).
pub const HANDED_OVER_LABEL: &str = "cache.mizuya.dev/handed-over";
/// Label of the surge pod. Spread constraints don't count that pod, because it is removed after the rolling restart.
pub const SURGE_LABEL: &str = "cache.mizuya.dev/surge";
/// Annotation on a CacheCluster: a new value restarts the nodes.
pub const RESTARTED_AT_ANNOTATION: &str = "cache.mizuya.dev/restartedAt";
/// Annotation on a CacheCluster: a new value rotates the CA, the certificates and the gossip key. The operator's Secret
/// records the last value that was acted on.
pub const ROTATED_AT_ANNOTATION: &str = "cache.mizuya.dev/rotatedAt";
/// Annotation on the `StatefulSet`: `spec.mode` when it was last written.
pub const MODE_ANNOTATION: &str = "cache.mizuya.dev/mode";
/// Annotation on the `StatefulSet` or `DaemonSet`: hash of the pod template without the amounts of its resources.
pub const TEMPLATE_ANNOTATION: &str = "cache.mizuya.dev/template";
/// Label of a Kubernetes node that names its zone (rule O13, zones).
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// Annotation on a pod: the zone of its Kubernetes node, or [`NO_ZONE`] (rule O13, zones).
pub const ZONE_ANNOTATION: &str = "cache.mizuya.dev/zone";
/// Value of [`ZONE_ANNOTATION`] if the Kubernetes node has no zone. It is not a valid label value, so it can't collide.
pub const NO_ZONE: &str = "-";
/// Value of [`REVISION_LABEL`] on a pod whose node started without its zone. No revision has this name.
pub const LATE_ZONE_REVISION: &str = "late-zone";
/// Annotation on a namespace whose pods get their user and group from OpenShift (rule O38, user IDs).
pub const UID_RANGE_ANNOTATION: &str = "openshift.io/sa.scc.uid-range";
/// Annotation on the `StatefulSet` or `DaemonSet`: the node's resources as JSON, before any policy has changed them.
pub const RESOURCES_ANNOTATION: &str = "cache.mizuya.dev/resources";
/// Annotation on a disruption budget that allows one pod, because a policy has refused 0 (rule O9, disruption budget).
pub const ZERO_REFUSED_ANNOTATION: &str = "cache.mizuya.dev/zero-refused";
/// Annotation on a pod, changed to make the kubelet refresh the mounted settings and Secrets.
pub const REFRESHED_ANNOTATION: &str = "cache.mizuya.dev/refreshed";
/// Annotation on the pod template: hash of the settings that need a restart.
pub const SETTINGS_HASH_ANNOTATION: &str = "cache.mizuya.dev/settings";
/// Annotation on the `StatefulSet`: version of its pod template (rule O27, stable templates).
pub const TEMPLATE_VERSION_ANNOTATION: &str = "cache.mizuya.dev/template-version";
/// Kubernetes sets this label on each pod of a `StatefulSet`: the revision of the template that the pod matches.
pub const REVISION_LABEL: &str = "controller-revision-hash";
/// Annotation on a pod that is being resized in place: `REVISION/START`, with the start as Unix time in seconds.
pub const RESIZING_ANNOTATION: &str = "cache.mizuya.dev/resizing";
/// Annotation of the `StatefulSet` of a stopped cache: how many pods it had (rule O32, stopping).
pub const STOPPED_REPLICAS_ANNOTATION: &str = "cache.mizuya.dev/stopped-replicas";
/// Annotation of the `StatefulSet` while it has a surge pod: how many pods it had before (rule O35, surge).
pub const SURGED_FROM_ANNOTATION: &str = "cache.mizuya.dev/surged-from";
/// Annotation of the `StatefulSet` while it omits pods that wait for room (rule O41, pending pods).
pub const LOWERED_FOR_ROOM_ANNOTATION: &str = "cache.mizuya.dev/lowered-for-room";
/// Annotation of the invalidation pod: a hash of the tables and keys that it streams, which restarts the pod.
pub const STREAM_ANNOTATION: &str = "cache.mizuya.dev/stream";
/// Annotation of the `ConfigMap`: the ID of the cluster whose keys are on the volumes. A restore drops the status, but
/// keeps this.
pub const CLUSTER_ID_ANNOTATION: &str = "cache.mizuya.dev/cluster-id";
/// On the settings of a cache that has a generated password unless `spec.auth` says otherwise.
pub const DEFAULT_PASSWORD_ANNOTATION: &str = "cache.mizuya.dev/default-password";
/// Name of the cache node's container, and value of `app.kubernetes.io/component`.
pub const CONTAINER: &str = "node";
/// Container name and `app.kubernetes.io/component` of the invalidation pod.
pub const INVALIDATION: &str = "invalidation";
/// `app.kubernetes.io/component` of the pod that only votes (rule O42, arbiter).
pub const ARBITER: &str = "arbiter";
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";

/// One Kubernetes object that a CacheCluster owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Child {
    /// Identity of the pods, without any permissions.
    ServiceAccount,
    /// CA and client certificate of the operator.
    OperatorSecret,
    /// Certificates and gossip key of the nodes.
    SecuritySecret,
    /// Secret with the generated password of `auth: {}`.
    Password,
    /// Secret with the CA of `tls: {}` and its key, which no pod mounts.
    ClientAuthority,
    /// Secret with the client port's certificate for `tls: {}`.
    ClientCertificate,
    /// Secret with everything that a client needs to connect.
    Connection,
    /// `ConfigMap` with the settings file of the nodes.
    Settings,
    /// Headless Service, from which members get their stable DNS names.
    PeersService,
    /// Service that clients connect to.
    ClientService,
    /// Service for the ports of `spec.origins` that includes pods that are not ready.
    OriginsService,
    /// Restricts who can reach the nodes, and allows the traffic that they need.
    NetworkPolicy,
    /// Limits how many pods `kubectl drain` and others may evict.
    DisruptionBudget,
    /// Runs the pods.
    StatefulSet,
    /// Runs the pods with `placement.perNode`.
    DaemonSet,
    /// Headless Service, from which the arbiter gets its DNS name.
    ArbiterService,
    /// `StatefulSet` of the arbiter.
    Arbiter,
    /// `NetworkPolicy` of the invalidation pod.
    InvalidationPolicy,
    /// Identity of the invalidation pod, without any permissions.
    InvalidationAccount,
    /// `Deployment` of the invalidation pod.
    Invalidation,
}

impl Child {
    /// All children in creation order: dependencies of the pods come first.
    pub const ALL: [Self; 20] = [
        Self::ServiceAccount,
        Self::OperatorSecret,
        Self::SecuritySecret,
        Self::Password,
        Self::ClientAuthority,
        Self::ClientCertificate,
        Self::Connection,
        Self::Settings,
        Self::PeersService,
        Self::ClientService,
        Self::OriginsService,
        Self::NetworkPolicy,
        Self::DisruptionBudget,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::ArbiterService,
        Self::Arbiter,
        Self::InvalidationPolicy,
        Self::InvalidationAccount,
        Self::Invalidation,
    ];

    pub fn name(self, cluster: &str) -> String {
        match self {
            Self::OperatorSecret => format!("{cluster}-operator"),
            Self::SecuritySecret => format!("{cluster}-security"),
            Self::Password => format!("{cluster}-password"),
            Self::ClientAuthority => format!("{cluster}-client-ca"),
            Self::ClientCertificate => format!("{cluster}-client-tls"),
            Self::Connection => format!("{cluster}-connection"),
            Self::Settings => format!("{cluster}-settings"),
            Self::PeersService => format!("{cluster}-peers"),
            Self::OriginsService => format!("{cluster}-http"),
            Self::ArbiterService | Self::Arbiter => format!("{cluster}-{ARBITER}"),
            Self::InvalidationPolicy | Self::InvalidationAccount | Self::Invalidation => {
                format!("{cluster}-invalidation")
            }
            _ => cluster.to_owned(),
        }
    }

    /// Returns the API group, version and names of the child's kind.
    pub fn resource(self) -> ApiResource {
        match self {
            Self::ServiceAccount | Self::InvalidationAccount => ApiResource::erase::<core::v1::ServiceAccount>(&()),
            Self::OperatorSecret
            | Self::SecuritySecret
            | Self::Password
            | Self::ClientAuthority
            | Self::ClientCertificate
            | Self::Connection => ApiResource::erase::<core::v1::Secret>(&()),
            Self::Settings => ApiResource::erase::<core::v1::ConfigMap>(&()),
            Self::PeersService | Self::ClientService | Self::OriginsService | Self::ArbiterService => {
                ApiResource::erase::<core::v1::Service>(&())
            }
            Self::NetworkPolicy | Self::InvalidationPolicy => ApiResource::erase::<networking::v1::NetworkPolicy>(&()),
            Self::DisruptionBudget => ApiResource::erase::<policy::v1::PodDisruptionBudget>(&()),
            Self::StatefulSet | Self::Arbiter => ApiResource::erase::<apps::v1::StatefulSet>(&()),
            Self::DaemonSet => ApiResource::erase::<apps::v1::DaemonSet>(&()),
            Self::Invalidation => ApiResource::erase::<apps::v1::Deployment>(&()),
        }
    }

    /// Kind and name for messages, such as `StatefulSet quickstart`.
    pub fn describe(self, cluster: &str) -> String {
        format!("{} {}", self.resource().kind, self.name(cluster))
    }

    /// Whether this spec needs the child. Always true for the disruption budget, and for the arbiter of a cache that
    /// may have two nodes, if only on its way to one.
    pub fn is_part_of(self, spec: &CacheClusterSpec) -> bool {
        match self {
            Self::InvalidationAccount | Self::Invalidation => spec.postgres.is_some(),
            Self::InvalidationPolicy => spec.postgres.is_some() && spec.network.policy,
            Self::NetworkPolicy => spec.network.policy,
            Self::Password => spec.auth.as_ref().is_some_and(|auth| auth.secret_name.is_none()),
            Self::ClientAuthority | Self::ClientCertificate => {
                spec.tls.as_ref().is_some_and(|tls| tls.secret_name.is_none())
            }
            Self::OriginsService => !spec.origins.is_empty(),
            Self::ArbiterService | Self::Arbiter => {
                let least = spec.autoscaling.map_or(spec.replicas, |limits| limits.min_replicas);
                spec.pair_needs_arbiter() && (1..=2).contains(&least)
            }
            Self::StatefulSet => !spec.placement.per_node,
            Self::DaemonSet => spec.placement.per_node,
            _ => true,
        }
    }

    /// Whether the child runs the nodes' pods.
    pub fn is_workload(self) -> bool {
        matches!(self, Self::StatefulSet | Self::DaemonSet)
    }

    pub fn is_of_arbiter(self) -> bool {
        matches!(self, Self::ArbiterService | Self::Arbiter)
    }

    /// Whether the nodes' pods must have the newest version of the child before one of them is replaced or removed.
    pub fn is_needed_by_nodes(self) -> bool {
        !matches!(
            self,
            Self::ClientService
                | Self::OriginsService
                | Self::ArbiterService
                | Self::Arbiter
                | Self::InvalidationPolicy
                | Self::InvalidationAccount
                | Self::Invalidation
        )
    }

    /// Whether the child is a Secret. Secrets are not rendered from the spec: see [`super::plan::rotation`].
    pub fn is_secret(self) -> bool {
        matches!(self, Self::OperatorSecret | Self::SecuritySecret) || self.is_for_clients()
    }

    /// Whether the child is one of the Secrets of [`super::observed::client_secrets`].
    pub fn is_for_clients(self) -> bool {
        matches!(self, Self::Password | Self::ClientAuthority | Self::ClientCertificate | Self::Connection)
    }
}

/// The namespace and name of a CacheCluster, which may no longer exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName {
    pub namespace: String,
    pub name: String,
}

impl ClusterName {
    /// Returns `None` if there is no namespace.
    pub fn new(namespace: Option<&str>, name: &str) -> Option<Self> {
        Some(Self { namespace: namespace?.to_owned(), name: name.to_owned() })
    }
}

/// The identity of a CacheCluster, from which all other names are derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub name: String,
    pub namespace: String,
    /// Distinguishes this CacheCluster from a deleted one of the same name.
    pub uid: String,
}

impl Identity {
    pub fn of(cluster: &CacheCluster) -> Self {
        let part = |value: &Option<String>| value.clone().unwrap_or_default();
        let meta = &cluster.metadata;
        Self { name: part(&meta.name), namespace: part(&meta.namespace), uid: part(&meta.uid) }
    }

    /// Returns the namespace and name without the UID, which is the key of the work queue.
    pub fn cluster(&self) -> ClusterName {
        ClusterName { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    pub fn pod(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// Name of the member in that pod: a DNS name that survives restarts.
    pub fn member(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}.{}", self.name, self.peers_domain())
    }

    pub fn arbiter_pod(&self) -> String {
        format!("{}-0", Child::Arbiter.name(&self.name))
    }

    pub fn arbiter_member(&self) -> String {
        format!("{}.{}.{}.svc", self.arbiter_pod(), Child::ArbiterService.name(&self.name), self.namespace)
    }

    /// DNS name and port of the clients' Service.
    pub fn endpoint(&self, spec: &CacheClusterSpec) -> String {
        let port = spec.service.port.unwrap_or(spec.ports.client);
        format!("{}.{}.svc:{port}", Child::ClientService.name(&self.name), self.namespace)
    }

    /// Name of the Secret with the users' passwords.
    pub fn users_secret(&self, auth: &Auth) -> String {
        auth.secret_name.clone().unwrap_or_else(|| Child::Password.name(&self.name))
    }

    /// Name of the Secret with the client port's certificate.
    pub fn tls_secret(&self, tls: &Tls) -> String {
        tls.secret_name.clone().unwrap_or_else(|| Child::ClientCertificate.name(&self.name))
    }

    /// DNS domain of the members.
    pub fn peers_domain(&self) -> String {
        format!("{}.{}.svc", Child::PeersService.name(&self.name), self.namespace)
    }

    /// The URL at which clients reach each of `spec.origins`, by the origin's name.
    pub fn origin_urls(&self, spec: &CacheClusterSpec) -> BTreeMap<String, String> {
        let scheme = if spec.tls.is_some() { "https" } else { "http" };
        let host = format!("{}.{}.svc", Child::OriginsService.name(&self.name), self.namespace);
        spec.origins.iter().map(|origin| (origin.name.clone(), format!("{scheme}://{host}:{}", origin.port))).collect()
    }

    /// Returns the value of the nodes' setting `cluster_name`: `NAMESPACE/NAME`.
    pub fn cluster_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Parses a pod's ordinal. Returns `None` if the pod is not from this cluster.
    pub fn ordinal_of_pod(&self, pod: &str) -> Option<u32> {
        pod.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// Parses a member's ordinal. Returns `None` if the member is not from this cluster.
    pub fn ordinal_of_member(&self, member: &str) -> Option<u32> {
        let (pod, domain) = member.split_once('.')?;
        (domain == self.peers_domain()).then(|| self.ordinal_of_pod(pod)).flatten()
    }

    /// Labels of every child, and of the nodes' pods. The selectors of Services and `StatefulSet` are the same.
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.labels_of(CONTAINER)
    }

    pub fn labels_of(&self, component: &str) -> BTreeMap<String, String> {
        let label = |key: &str, value: &str| (format!("app.kubernetes.io/{key}"), value.to_owned());
        BTreeMap::from([
            label("name", "mizuya"),
            label("instance", &self.name),
            label("component", component),
            label("managed-by", MANAGER),
        ])
    }

    /// Selects the pods of the nodes and of the arbiter.
    pub fn members_selector(&self) -> LabelSelector {
        let mut labels = self.labels();
        labels.remove(COMPONENT_LABEL);
        let components = LabelSelectorRequirement {
            key: COMPONENT_LABEL.to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![CONTAINER.to_owned(), ARBITER.to_owned()]),
        };
        LabelSelector { match_labels: Some(labels), match_expressions: Some(vec![components]) }
    }

    /// Whether an object has all of [`Self::labels`].
    pub fn has_labelled(&self, object: &ObjectMeta) -> bool {
        self.has_labelled_as(CONTAINER, object)
    }

    pub fn has_labelled_as(&self, component: &str, object: &ObjectMeta) -> bool {
        let has = |name: &str| object.labels.as_ref()?.get(name);
        self.labels_of(component).iter().all(|(name, value)| has(name) == Some(value))
    }

    /// [`Self::labels`] as text, for `kubectl --selector` and autoscalers.
    pub fn selector(&self) -> String {
        let labels: Vec<String> = self.labels().iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.join(",")
    }

    /// Builds a child's metadata. The owner reference makes Kubernetes delete the child with the CacheCluster.
    pub fn metadata(&self, child: Child) -> ObjectMeta {
        ObjectMeta {
            name: Some(child.name(&self.name)),
            namespace: Some(self.namespace.clone()),
            labels: Some(self.labels()),
            owner_references: Some(vec![self.owner()]),
            ..ObjectMeta::default()
        }
    }

    /// Builds the manifest of a child that has a spec.
    pub fn manifest(&self, child: Child, spec: &Value) -> Value {
        let ApiResource { api_version, kind, .. } = child.resource();
        json!({ "apiVersion": api_version, "kind": kind, "metadata": self.metadata(child), "spec": spec })
    }

    /// Whether this CacheCluster, and not another of the same name, controls the object.
    pub fn controls(&self, metadata: &ObjectMeta) -> bool {
        controller_uid(metadata) == Some(&self.uid)
    }

    /// Builds the controller reference for a child.
    pub fn owner(&self) -> OwnerReference {
        OwnerReference {
            api_version: API_VERSION.to_owned(),
            kind: KIND.to_owned(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            controller: Some(true),
            block_owner_deletion: Some(true),
        }
    }
}

/// Returns the UID of the object's controlling owner.
pub(crate) fn controller_uid(metadata: &ObjectMeta) -> Option<&str> {
    let owners = metadata.owner_references.as_ref()?;
    owners.iter().find(|owner| owner.controller == Some(true)).map(|owner| owner.uid.as_str())
}

//! A CacheCluster with its children and pods, and the facts that follow from these objects alone: the desired number of
//! pods, which pods are outdated, and which nodes to poll.
//!
//! # Which nodes are polled
//!
//! In steady state the operator polls one random node (rule O23, polls at rest). If that node does not reply or reports
//! a problem, it polls the others too. During scaling, restarts and failures it polls all nodes.
//!
//! # Who sets the number of pods (rule O4, number of nodes)
//!
//! The CRD defaults `spec.replicas` to 3, because autoscalers need a value. So a 3 in the spec can mean "the user wants
//! 3" or "the field is unset". Example: a user applied `replicas: 5`, and now applies the manifest without this line,
//! so that an autoscaler can take over. The 3 that appears is only the default, and the cluster must stay at 5. See
//! [`KubernetesState::replicas_from`]. The operator then writes the 5 back, because autoscalers read that field.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, StatefulSet},
        core::v1::{Container, PersistentVolumeClaimSpec, Pod, PodSpec, ResourceRequirements},
        policy::v1::PodDisruptionBudget,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ManagedFieldsEntry, ObjectMeta},
        util::intstr::IntOrString,
    },
    jiff::Timestamp,
};
use mizuya_settings::{Environments, memory::entries_budget, parse_bytes};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    arbiter::Arbiter, client_secrets::DueSecret, credentials::Credentials, nodes::NodeReplies, pod::PodState,
    resize::Revision, secrets::OwnSecret,
};
use crate::{
    crd::{
        CacheCluster, CacheClusterSpec, DEFAULT_REPLICAS, InternalStatus, Mode, ReplicasFrom, Resources,
        RetentionPolicy, SizingState,
    },
    logic::{
        children::{
            config_map,
            pod_template::{DATA_VOLUME, DEFAULT_CPU, NEWEST_VERSION},
        },
        names::{
            CLUSTER_ID_ANNOTATION, CONTAINER, Child, Identity, LOWERED_FOR_ROOM_ANNOTATION, MANAGER, MODE_ANNOTATION,
            RESOURCES_ANNOTATION, STOPPED_REPLICAS_ANNOTATION, SURGED_FROM_ANNOTATION, TEMPLATE_VERSION_ANNOTATION,
            controller_uid,
        },
        quantity,
        volumes::{self, Claim},
    },
};

/// Field managers that use client-side apply, and keep the manifest in the `LAST_APPLIED` annotation.
const CLIENT_SIDE_APPLY: [&str; 2] = ["kubectl-client-side-apply", "argocd-controller"];
/// The field manager of `kubectl replace`, which leaves no record of the fields that its file omitted.
const REPLACE: &str = "kubectl-replace";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The objects of one CacheCluster.
#[derive(Clone, Debug, Default)]
pub struct KubernetesState {
    /// The CacheCluster itself, with the status that the last reconcile wrote.
    pub cluster: CacheCluster,
    /// The objects that have the names of our children, regardless of their owner. Secrets have only metadata here.
    pub children: BTreeMap<Child, Value>,
    /// What the API server stored when this process last applied a child. Webhooks may have changed the manifest.
    pub stored: BTreeMap<Child, Arc<Value>>,
    /// `None` if the `StatefulSet` does not exist or another owner controls it.
    pub stateful_set: Option<StatefulSet>,
    /// `None` if the budget does not exist or another owner controls it.
    pub disruption_budget: Option<PodDisruptionBudget>,
    /// Replaces the `StatefulSet` with `placement.perNode`. Its pods get ordinals in the order of their names.
    pub daemon_set: Option<DaemonSet>,
    /// The existing Secrets with the nodes' certificates.
    pub secrets: BTreeMap<Child, OwnSecret>,
    /// The Secrets for clients that are missing or outdated.
    pub due_secrets: BTreeMap<Child, DueSecret>,
    /// The pods of the `StatefulSet` by ordinal, including orphans that it or its successor will adopt.
    pub pods: BTreeMap<u32, PodState>,
    /// The `StatefulSet` and the pod of the arbiter.
    pub arbiter: Arbiter,
    /// Zones by the name of the Kubernetes node, for those that our pods run on. Empty if the operator cannot read
    /// them.
    pub zones: BTreeMap<String, String>,
    /// The claims of all current and former pods.
    pub volume_claims: Vec<Claim>,
    /// The name of another application's claim that a pod would mount.
    pub foreign_claim: Option<String>,
    /// The revisions from [`Self::revisions_to_read`] that could be read, by name.
    pub revisions: BTreeMap<String, Revision>,
    /// The platform gives the pods their `fsGroup` (rule O38, user IDs). Only read for a spec with `storage`.
    pub assigns_groups: bool,
    /// A missing `spec.auth` means a [generated password](super::default_password), and is filled in already.
    pub has_default_password: bool,
}

impl KubernetesState {
    /// Selects the objects that belong to `cluster`. `zone_of` returns the zone of a Kubernetes node, if known.
    pub fn new<'a>(
        cluster: CacheCluster,
        children: BTreeMap<Child, Value>,
        pods: impl IntoIterator<Item = &'a Pod>,
        zone_of: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, serde_json::Error> {
        let id = Identity::of(&cluster);
        let stateful_set =
            typed::<StatefulSet>(&children, Child::StatefulSet)?.filter(|set| id.controls(&set.metadata));
        let disruption_budget = typed::<PodDisruptionBudget>(&children, Child::DisruptionBudget)?
            .filter(|budget| id.controls(&budget.metadata));
        let daemon_set = typed::<DaemonSet>(&children, Child::DaemonSet)?.filter(|set| id.controls(&set.metadata));
        let workload = stateful_set.as_ref().map(|set| &set.metadata).or(daemon_set.as_ref().map(|set| &set.metadata));
        let owner = workload.and_then(|metadata| metadata.uid.as_deref());
        // While the `StatefulSet` is replaced, its pods lose their owner before it is gone, and get the next one only
        // after that exists.
        let is_ours =
            |meta: &ObjectMeta| controller_uid(meta).map_or_else(|| id.has_labelled(meta), |uid| Some(uid) == owner);
        let pods: Vec<&Pod> = pods.into_iter().collect();
        let arbiter = Arbiter::new(&id, typed(&children, Child::Arbiter)?, &pods);
        let mut pods: Vec<PodState> = pods.into_iter().filter(|pod| is_ours(&pod.metadata)).map(PodState::of).collect();
        pods.sort_by(|a, b| a.name.cmp(&b.name));
        let pods: BTreeMap<u32, PodState> = if daemon_set.is_some() {
            (0..).zip(pods).collect()
        } else {
            pods.into_iter().filter_map(|pod| Some((id.ordinal_of_pod(&pod.name)?, pod))).collect()
        };
        let kubernetes_nodes = pods.values().chain(&arbiter.pod).filter_map(|pod| pod.kubernetes_node.as_ref());
        let zones = kubernetes_nodes.filter_map(|node| Some((node.clone(), zone_of(node)?))).collect();
        Ok(Self {
            cluster,
            children,
            stateful_set,
            disruption_budget,
            daemon_set,
            pods,
            arbiter,
            zones,
            ..Self::default()
        })
    }

    /// Whether the `StatefulSet` or `DaemonSet` exists.
    pub fn has_workload(&self) -> bool {
        self.stateful_set.is_some() || self.daemon_set.is_some()
    }

    /// An annotation of the `StatefulSet` or `DaemonSet`.
    pub fn workload_annotation(&self, name: &str) -> Option<&str> {
        let of_daemon_set = || self.daemon_set.as_ref().map(|set| &set.metadata);
        let metadata = self.stateful_set.as_ref().map(|set| &set.metadata).or_else(of_daemon_set)?;
        metadata.annotations.as_ref()?.get(name).map(String::as_str)
    }

    pub fn pod_name(&self, ordinal: u32) -> String {
        self.pods.get(&ordinal).map_or_else(|| self.id().pod(ordinal), |pod| pod.name.clone())
    }

    /// Names of the cluster, its children and its pods.
    pub fn id(&self) -> Identity {
        Identity::of(&self.cluster)
    }

    /// `status.internal` as the last reconcile wrote it.
    pub fn internal_status(&self) -> Option<&InternalStatus> {
        Some(&self.cluster.status.as_ref()?.internal)
    }

    /// Whether the pod exists, is ready and is not terminating.
    pub fn is_serving(&self, ordinal: u32) -> bool {
        self.pods.get(&ordinal).is_some_and(PodState::is_serving)
    }

    /// Returns the ordinals of the pods that serve.
    pub fn serving_pods(&self) -> impl Iterator<Item = u32> {
        self.pods.iter().filter(|(_, pod)| pod.is_serving()).map(|(ordinal, _)| *ordinal)
    }

    /// Whether the CacheCluster was deleted and waits for its children.
    pub fn is_being_deleted(&self) -> bool {
        self.cluster.metadata.deletion_timestamp.is_some()
    }

    /// Whether the nodes form a cluster. Otherwise they are independent, and have no data to hand over.
    pub fn is_clustered(&self) -> bool {
        self.cluster.spec.is_clustered()
    }

    /// Returns `spec.replicas` of the `StatefulSet`. If there is none, returns the smallest number that keeps all
    /// existing pods. For a `DaemonSet`, returns its `desiredNumberScheduled`.
    pub fn current_replicas(&self) -> u32 {
        if let Some(set) = &self.daemon_set {
            return set.status.as_ref().map_or(0, |status| status.desired_number_scheduled.max(0) as u32);
        }
        match self.stateful_set.as_ref().and_then(|set| set.spec.as_ref()) {
            Some(spec) => spec.replicas.unwrap_or(1).max(0) as u32,
            None => self.pods.keys().next_back().map_or(0, |ordinal| ordinal + 1),
        }
    }

    /// Determines who set `spec.replicas` (rule O4, number of nodes).
    ///
    /// Normally `managedFields` names the owner. There are three exceptions:
    ///
    /// - A value written through `/scale` has no owner if the field had none before. So an unowned value other than the
    ///   default came through `/scale`, and so did an unowned default if the previous value did. But if the previous
    ///   value had an owner, that owner removed the field by server-side apply, and the API server filled in the
    ///   default.
    /// - After a client-side apply without the field, the applier owns the default. The last-applied annotation shows
    ///   whether the manifest had the field. Such an applier also owns annotations.
    /// - After `kubectl replace`, that manager owns the field, and there is no record of whether the file had it. If
    ///   the previous value came from elsewhere, the file most likely did not.
    ///
    /// A value that the operator wrote ([`Self::misreported_replicas`]) also counts as unset. It may have no owner
    /// because of the first exception, so the status records it.
    pub fn replicas_from(&self) -> ReplicasFrom {
        let managed_fields = || self.cluster.metadata.managed_fields.iter().flatten();
        let owns_replicas = |entry: &&ManagedFieldsEntry| {
            entry.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer("/f:spec/f:replicas").is_some())
        };
        let uses_server_side_apply =
            managed_fields().any(|entry| entry.operation.as_deref() == Some("Apply") && entry.subresource.is_none());
        let previous = self.cluster.status.as_ref().map(|status| status.replicas_from);
        let is_default = self.cluster.spec.replicas == DEFAULT_REPLICAS;
        let owners: Vec<&ManagedFieldsEntry> = managed_fields().filter(owns_replicas).collect();
        let is_operator = |owner: &&ManagedFieldsEntry| owner.manager.as_deref() == Some(MANAGER);
        let corrected = self.internal_status().and_then(|status| status.corrected_replicas);
        if let Some(corrected) = corrected.filter(|_| owners.is_empty()) {
            return if corrected == self.cluster.spec.replicas { ReplicasFrom::Default } else { ReplicasFrom::Scale };
        }
        if !owners.is_empty() && owners.iter().all(is_operator) {
            // A client-side apply of the value that is already there changes no owner.
            let applied = self.last_applied_manifest().and_then(|manifest| manifest["spec"]["replicas"].as_i64());
            let is_applied = applied == Some(self.cluster.spec.replicas.into());
            return if is_applied { ReplicasFrom::Spec } else { ReplicasFrom::Default };
        }
        let was_left_out = if owners.is_empty() {
            uses_server_side_apply && previous != Some(ReplicasFrom::Scale)
        } else {
            let was_in_spec = previous.is_none_or(|previous| previous == ReplicasFrom::Spec);
            owners.iter().all(|owner| self.applied_without_replicas(owner) || (!was_in_spec && self.replaced(owner)))
        };
        if is_default && was_left_out {
            ReplicasFrom::Default
        } else if owners.iter().all(|owner| owner.subresource.as_deref() == Some("scale")) {
            ReplicasFrom::Scale
        } else {
            ReplicasFrom::Spec
        }
    }

    /// Whether this owner uses client-side apply, and its manifest has no `spec.replicas`.
    fn applied_without_replicas(&self, owner: &ManagedFieldsEntry) -> bool {
        let is_client_side = owner.manager.as_deref().is_some_and(|manager| CLIENT_SIDE_APPLY.contains(&manager))
            || owner.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer("/f:metadata/f:annotations").is_some());
        let applied = self.last_applied_manifest();
        is_client_side && applied.is_some_and(|manifest| manifest.pointer("/spec/replicas").is_none())
    }

    /// Whether this owner ran `kubectl replace` with a manifest file. A copy of the live object would have kept the
    /// last-applied annotation.
    fn replaced(&self, owner: &ManagedFieldsEntry) -> bool {
        owner.manager.as_deref() == Some(REPLACE) && self.last_applied().is_none()
    }

    fn last_applied(&self) -> Option<&String> {
        self.cluster.metadata.annotations.as_ref()?.get(LAST_APPLIED)
    }

    fn last_applied_manifest(&self) -> Option<Value> {
        serde_json::from_str(self.last_applied()?).ok()
    }

    /// Returns the actual size if an unowned `spec.replicas` differs from it. Autoscalers would compute from the wrong
    /// value.
    pub fn misreported_replicas(&self) -> Option<u32> {
        let replicas = self.desired_replicas();
        let is_unmanaged = self.cluster.spec.mode != Mode::Single && self.replicas_from() == ReplicasFrom::Default;
        (is_unmanaged && self.stateful_set.is_some() && self.cluster.spec.replicas != replicas as i32)
            .then_some(replicas)
    }

    /// Returns the desired number of pods. If `replicas` is unset, an existing cluster keeps its size (rule O4, number
    /// of nodes).
    pub fn desired_replicas(&self) -> u32 {
        if let Some(replicas) = self.autoscaled_replicas() {
            return replicas;
        }
        let in_spec = self.cluster.spec.replicas.max(0) as u32;
        let was_single = self.workload_annotation(MODE_ANNOTATION) == Some("Single");
        match self.current_replicas() {
            current if self.cluster.spec.placement.per_node && in_spec > 0 => current.max(1),
            current @ 1.. if in_spec == 0 && self.awaits_volumes() => self.surged_from().unwrap_or(current),
            _ if self.cluster.spec.mode == Mode::Single => in_spec.min(1),
            _ if self.replicas_from() != ReplicasFrom::Default || was_single => in_spec,
            0 => self.stopped_replicas().unwrap_or(in_spec),
            current => self.surged_from().unwrap_or(current),
        }
    }

    /// Whether a serving pod lacks the volume that the spec gives it, so that a stop would lose its keys (rule O32,
    /// stopping).
    fn awaits_volumes(&self) -> bool {
        // A terminating pod is still a member, and could become the last holder of its partitions.
        let lacks_volume = |pod: &PodState| (pod.is_serving() || pod.terminating && pod.running) && pod.claim.is_none();
        self.cluster.spec.storage.is_some() && self.is_clustered() && self.pods.values().any(lacks_volume)
    }

    /// Returns the number of pods without the surge pod (rule O35, surge), or `None` if there is no surge pod.
    pub fn surged_from(&self) -> Option<u32> {
        let before = if self.stateful_set.is_none() && self.has_run() {
            // The annotation is gone while the `StatefulSet` is recreated for its volumes.
            self.cluster.spec.replicas.try_into().ok().filter(|replicas| *replicas > 0)?
        } else {
            self.workload_annotation(SURGED_FROM_ANNOTATION)?.parse().ok()?
        };
        (self.current_replicas().checked_sub(1) == Some(before)).then_some(before)
    }

    /// Whether the `StatefulSet` omits pods that wait for room (rule O41, pending pods).
    pub fn is_lowered_for_room(&self) -> bool {
        self.workload_annotation(LOWERED_FOR_ROOM_ANNOTATION).is_some()
    }

    /// Returns the size that `spec.autoscaling` asks for: the last recommendation, clamped to the limits (rule Z8, who
    /// sets the size). `None` without autoscaling, and while a user has stopped the cache.
    pub fn autoscaled_replicas(&self) -> Option<u32> {
        let is_stopped = self.cluster.spec.replicas == 0 && self.replicas_from() != ReplicasFrom::Default;
        let limits = self.cluster.spec.autoscaling.filter(|_| !is_stopped)?;
        let recommended = self.internal_status().and_then(|status| Some(status.sizing.as_ref()?.recommended_replicas));
        let replicas = recommended.unwrap_or(self.current_replicas() as i32);
        Some(replicas.min(limits.max_replicas).max(limits.min_replicas) as u32)
    }

    /// Returns the number of pods before the cache was stopped (rule O32, stopping), or `None` once it serves again. If
    /// only volumes are left, as after a restore or the deletion of the `StatefulSet`, each volume counts as a pod.
    pub fn stopped_replicas(&self) -> Option<u32> {
        if self.has_workload() || !self.pods.is_empty() {
            return self.workload_annotation(STOPPED_REPLICAS_ANNOTATION)?.parse().ok();
        }
        // Retained volumes may be those of nodes that were removed long ago.
        self.cluster
            .spec
            .storage
            .as_ref()
            .filter(|storage| storage.retention.when_scaled == RetentionPolicy::Delete)?;
        let id = self.id();
        let claims = self.volume_claims.iter().filter(|claim| !claim.terminating);
        claims.filter_map(|claim| claim.ordinal(&id)).max().map(|last| last + 1)
    }

    /// Size of the volume claims in the `StatefulSet`. `None` if it has no claim template.
    pub fn current_volume_size(&self) -> Option<&Quantity> {
        self.claim_template()?.resources.as_ref()?.requests.as_ref()?.get("storage")
    }

    pub fn claim_template(&self) -> Option<&PersistentVolumeClaimSpec> {
        self.stateful_set.as_ref()?.spec.as_ref()?.volume_claim_templates.as_ref()?.first()?.spec.as_ref()
    }

    /// Returns the volume size to render. It is immutable in an existing `StatefulSet` (rule O16, volumes).
    pub fn volume_size(&self) -> Quantity {
        let new = || volumes::size_of_new_claims(&self.cluster.spec, &self.volume_claims);
        self.current_volume_size().cloned().unwrap_or_else(new)
    }

    /// Whether a pod's claim was never bound, and so holds no data.
    pub fn never_had_a_volume(&self, pod: &str) -> bool {
        self.claim_of(pod).is_some_and(|claim| claim.capacity.is_none())
    }

    /// Returns the volume claim of a pod, which may outlive it.
    pub fn claim_of(&self, pod: &str) -> Option<&Claim> {
        let name = format!("{DATA_VOLUME}-{pod}");
        self.volume_claims.iter().find(|claim| claim.name == name)
    }

    /// The pod in the template of the `StatefulSet` or `DaemonSet`.
    pub fn current_pod_spec(&self) -> Option<&PodSpec> {
        let template = match &self.daemon_set {
            Some(set) => &set.spec.as_ref()?.template,
            None => &self.stateful_set.as_ref()?.spec.as_ref()?.template,
        };
        template.spec.as_ref()
    }

    /// The cache node's container in that template.
    pub fn current_container(&self) -> Option<&Container> {
        self.current_pod_spec()?.containers.iter().find(|container| container.name == CONTAINER)
    }

    /// Image in the template of the `StatefulSet` or `DaemonSet`.
    pub fn current_image(&self) -> Option<String> {
        self.current_container()?.image.clone()
    }

    /// `max_memory` in the nodes' settings file.
    pub fn current_max_memory(&self) -> Option<u64> {
        parse_bytes(self.current_setting("max_memory")?)
    }

    /// Returns `memory_limit` from the nodes' settings file: a lower container limit, in bytes, that running nodes must
    /// get under before their pods are resized in place (rule O12).
    pub fn announced_memory_limit(&self) -> Option<u64> {
        parse_bytes(self.current_setting("memory_limit")?)
    }

    /// `former_size` in the nodes' settings file.
    pub fn announced_former_size(&self) -> Option<u32> {
        self.current_setting("former_size")?.parse().ok()
    }

    /// `accept_unencrypted` in the nodes' settings file.
    pub fn accepts_unencrypted(&self) -> Option<bool> {
        self.current_setting("accept_unencrypted")?.parse().ok()
    }

    /// `surge_node` in the nodes' settings file.
    pub fn announced_surge_node(&self) -> Option<&str> {
        self.current_setting("surge_node")
    }

    /// `hash_seed` in the nodes' settings file. `None` if the file is missing, or was copied from another cache.
    pub fn current_hash_seed(&self) -> Option<u64> {
        self.current_setting("cluster_name").filter(|name| *name == self.id().cluster_name())?;
        self.current_setting("hash_seed")?.parse().ok()
    }

    /// `environment` and `compatible_environment` in the nodes' settings file.
    pub fn current_environments(&self) -> Option<Environments> {
        let preset = |name| self.current_setting(name)?.parse().ok();
        Some(Environments::new(preset("environment")?, preset("compatible_environment")))
    }

    /// The generation of the spec from which the nodes' settings file was rendered.
    pub fn settings_generation(&self) -> Option<i64> {
        self.current_setting("settings_generation")?.parse().ok()
    }

    /// The revision that nodes report once they have loaded the present settings file.
    pub fn settings_revision(&self) -> Option<&str> {
        Some(self.current_setting("revision")?.trim_matches(['\'', '"']))
    }

    /// Looks up a top-level scalar in the settings file by scanning lines. Parsing the YAML on every reconcile would be
    /// much slower.
    fn current_setting(&self, name: &str) -> Option<&str> {
        let file = self.children.get(&Child::Settings)?["data"][config_map::FILE].as_str()?;
        file.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// The spec with the `resources` and `memory.maxMemory` that were last applied. A policy may have given the
    /// template other resources. `None` without a `StatefulSet` or `DaemonSet`.
    pub fn spec_with_current_resources(&self) -> Option<CacheClusterSpec> {
        let applied = self.workload_annotation(RESOURCES_ANNOTATION).and_then(|json| serde_json::from_str(json).ok());
        let current: ResourceRequirements = applied.or_else(|| self.current_container()?.resources.clone())?;
        let mut requests = current.requests.unwrap_or_default();
        let limits = current.limits.unwrap_or_default();
        // The default must not look like a request that the user wrote.
        requests.retain(|name, amount| name != "cpu" || amount.0 != DEFAULT_CPU || limits.contains_key("cpu"));
        let mut spec = self.cluster.spec.clone();
        spec.resources = Some(Resources { limits, requests });
        spec.memory.max_memory = self.current_max_memory().map(|bytes| Quantity(bytes.to_string()));
        Some(spec)
    }

    /// Returns the memory for entries, in bytes, of a pod created from the current template.
    pub fn template_memory_budget(&self) -> Option<u64> {
        let limit = self.current_container()?.resources.as_ref()?.limits.as_ref()?.get("memory")?;
        Some(entries_budget(quantity::bytes(limit)?, self.current_max_memory()))
    }

    /// Whether the invalidation pod is ready, and has replaced all former ones. `None` without its `Deployment`.
    pub fn invalidation_is_ready(&self) -> Option<bool> {
        let deployment = self.children.get(&Child::Invalidation)?;
        let status = &deployment["status"];
        let is_current = status["observedGeneration"] == deployment["metadata"]["generation"]
            && status["updatedReplicas"] == status["replicas"];
        Some(is_current && status["readyReplicas"].as_i64() > Some(0))
    }

    /// Returns the reason why Kubernetes fails to create the invalidation pod, if any.
    pub fn invalidation_pod_refusal(&self) -> Option<&str> {
        let conditions = self.children.get(&Child::Invalidation)?.pointer("/status/conditions")?.as_array()?;
        let failure = conditions.iter().find(|it| it["type"] == "ReplicaFailure" && it["status"] == "True")?;
        failure["message"].as_str()
    }

    /// Returns the ID of the cluster whose keys the volumes should have, also after a restore from a backup.
    pub fn stored_cluster_id(&self) -> Option<&str> {
        let saved = || self.children.get(&Child::Settings)?["metadata"]["annotations"][CLUSTER_ID_ANNOTATION].as_str();
        let id = self.cluster.status.as_ref().and_then(|status| status.cluster_id.as_deref()).or_else(saved);
        id.filter(|_| self.cluster.spec.storage.is_some() && self.cluster.spec.is_clustered())
    }

    /// Whether the nodes have ever formed a cluster.
    pub fn has_run(&self) -> bool {
        self.cluster.status.as_ref().is_some_and(|status| status.cluster_id.is_some())
    }

    /// Whether no pod has ever run because the image can't be pulled. Such a cluster follows a corrected default image
    /// of the operator (rule O2, images).
    pub fn image_was_never_pulled(&self) -> bool {
        !self.has_run()
            && !self.pods.is_empty()
            && self.pods.values().all(|pod| !pod.ever_ran && pod.has_image_pull_error())
    }

    /// Returns the last ready image to roll back to, if the newest template has another image and no pod serves with it
    /// (rule O2, images).
    pub fn rollback_image(&self) -> Option<String> {
        let last = self.internal_status()?.last_ready_image.clone()?;
        let outdated = self.outdated_pods()?;
        let works = self.pods.iter().any(|(ordinal, pod)| pod.is_serving() && !outdated.contains(ordinal));
        (!works && self.current_image().is_some_and(|current| current != last)).then_some(last)
    }

    /// Returns the version of the pod template to render: the running version, until a new image restarts the pods
    /// anyway (rule O27, stable templates). An older operator renders the newest version that it knows. A webhook may
    /// have rewritten the template's image, so the image in the status also counts as running.
    pub fn template_version(&self, image: &str) -> u32 {
        let current = self.workload_annotation(TEMPLATE_VERSION_ANNOTATION).and_then(|version| version.parse().ok());
        let asked_for = self.cluster.status.as_ref().and_then(|status| status.image.as_deref());
        let is_running = self.current_image().as_deref() == Some(image) || asked_for == Some(image);
        current.filter(|_| is_running).unwrap_or(NEWEST_VERSION).min(NEWEST_VERSION)
    }

    /// `maxUnavailable` of the disruption budget.
    pub fn current_max_unavailable(&self) -> Option<i32> {
        match self.disruption_budget.as_ref()?.spec.as_ref()?.max_unavailable.as_ref()? {
            IntOrString::Int(n) => Some(*n),
            IntOrString::String(_) => None,
        }
    }

    /// Returns the ordinals of the pods with an older template (rule O8, outdated pods). `None` until Kubernetes has
    /// processed the newest template.
    pub fn outdated_pods(&self) -> Option<BTreeSet<u32>> {
        if self.daemon_set.is_some() {
            // Kubernetes rolls the pods of a `DaemonSet` itself.
            return Some(BTreeSet::new());
        }
        let newest = self.newest_revision()?;
        // A pod with a pending resize counts too, because the resize must be undone if the spec reverts.
        let outdated = self.pods.iter().filter(|(_, pod)| &pod.revision != newest || pod.resize.is_some());
        Some(outdated.map(|(ordinal, _)| *ordinal).collect())
    }

    /// Name of the newest template's revision. `None` until Kubernetes has processed that template.
    pub fn newest_revision(&self) -> Option<&String> {
        let set = self.stateful_set.as_ref()?;
        let status = set.status.as_ref().filter(|status| status.observed_generation == set.metadata.generation)?;
        status.update_revision.as_ref()
    }

    /// Returns the revisions needed to decide whether outdated pods can be resized in place (rule O12).
    pub fn revisions_to_read(&self) -> BTreeSet<String> {
        let outdated = self.outdated_pods().into_iter().flatten().filter_map(|ordinal| self.pods.get(&ordinal));
        let of_pods = outdated.filter(|pod| pod.is_serving() && !pod.revision.is_empty()).map(|pod| &pod.revision);
        of_pods.flat_map(|revision| [Some(revision), self.newest_revision()]).flatten().cloned().collect()
    }

    /// Pods that still exist although the `StatefulSet` no longer asks for them.
    pub fn removed_pods(&self) -> impl Iterator<Item = (u32, &PodState)> {
        self.pods.range(self.current_replicas()..).map(|(ordinal, pod)| (*ordinal, pod))
    }

    /// Returns when `Ready` became false, or else the time of the autoscaling decision in progress. `None` if neither
    /// applies.
    pub fn not_ready_since(&self) -> Option<Timestamp> {
        let mut conditions = self.cluster.status.as_ref()?.conditions.iter();
        let ready = conditions.find(|condition| condition.type_ == "Ready" && condition.status == "False");
        ready.map(|ready| ready.last_transition_time.0).or_else(|| Some(self.autoscaling_decision()?.at.as_ref()?.0))
    }

    /// The decision of `spec.autoscaling` that is being carried out.
    pub fn autoscaling_decision(&self) -> Option<&SizingState> {
        let sizing = self.internal_status()?.sizing.as_ref()?;
        (self.autoscaled_replicas().is_some() && sizing.recommended_replicas != sizing.observed_replicas)
            .then_some(sizing)
    }

    /// Whether the cluster was healthy at the last reconcile, and nothing in Kubernetes has changed since.
    pub fn is_steady(&self) -> bool {
        let replicas = self.current_replicas();
        self.was_ready()
            && replicas == self.desired_replicas()
            && self.pods.len() as u32 == replicas
            && self.pods.values().all(PodState::is_serving)
            && self.outdated_pods().is_some_and(|outdated| outdated.is_empty())
    }

    /// Whether the stored status is for the current generation, and shows `Ready` with no progress message and no
    /// problems. So any change of the spec makes this false.
    fn was_ready(&self) -> bool {
        let Some(status) = &self.cluster.status else { return false };
        status.observed_generation == self.cluster.metadata.generation
            && status.conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
            && status.progress.is_none()
            && status.problems.is_empty()
    }

    /// Returns the ordinals of the nodes that can be polled: their process runs, and their pod has an IP address.
    pub fn running_nodes(&self) -> BTreeSet<u32> {
        let running = self.pods.iter().filter(|(_, pod)| pod.running && pod.address.is_some());
        running.map(|(ordinal, _)| *ordinal).collect()
    }

    /// Selects the nodes to poll first: one random node in steady state, otherwise all. All are polled if
    /// they are unclustered or have volumes, because no other node knows their state or their last snapshot.
    pub fn nodes_to_poll(&self, random: u32) -> BTreeSet<u32> {
        let running = self.running_nodes();
        if !self.is_steady() || !self.is_clustered() || self.cluster.spec.storage.is_some() || running.is_empty() {
            return running;
        }
        let selected = random as usize % running.len();
        running.into_iter().nth(selected).into_iter().collect()
    }

    /// Selects the remaining nodes to poll if the first replies don't show a healthy cluster, or other nodes may still
    /// use old credentials.
    pub fn more_nodes_to_poll(&self, replies: &NodeReplies, credentials: &Credentials) -> BTreeSet<u32> {
        let are_in_sync = credentials.are_confirmed(&self.cluster)
            && replies.successful().all(|(_, reply)| reply.credentials == credentials.fingerprint);
        if self.is_being_deleted() || (replies.show_healthy_cluster() && are_in_sync) {
            return BTreeSet::new();
        }
        self.running_nodes().into_iter().filter(|ordinal| replies.get(*ordinal).is_none()).collect()
    }
}

fn typed<K: DeserializeOwned>(children: &BTreeMap<Child, Value>, child: Child) -> Result<Option<K>, serde_json::Error> {
    children.get(&child).map(K::deserialize).transpose()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cluster() -> CacheCluster {
        let mut cluster = CacheCluster::new("quickstart", CacheClusterSpec::default());
        cluster.metadata.uid = Some("cluster".to_owned());
        cluster
    }

    fn owned_by(uid: &str) -> Value {
        json!([{ "apiVersion": "v1", "kind": "Owner", "name": "owner", "uid": uid, "controller": true }])
    }

    fn pod(name: &str, owner: &str) -> Pod {
        let metadata = json!({ "name": name, "ownerReferences": owned_by(owner) });
        serde_json::from_value(json!({ "metadata": metadata, "spec": { "nodeName": "machine", "containers": [] } }))
            .unwrap()
    }

    fn state(owner_of_stateful_set: &str) -> KubernetesState {
        let metadata = json!({ "uid": "set", "ownerReferences": owned_by(owner_of_stateful_set) });
        let children = BTreeMap::from([(Child::StatefulSet, json!({ "metadata": metadata }))]);
        let pods = [pod("quickstart-0", "set"), pod("quickstart-1", "other"), pod("other-2", "set")];
        KubernetesState::new(cluster(), children, &pods, |node| Some(format!("zone of {node}"))).unwrap()
    }

    #[test]
    fn only_pods_of_our_own_stateful_set_count() {
        let state = state("cluster");
        assert_eq!(state.pods.keys().collect::<Vec<_>>(), [&0]);
        assert_eq!(state.zones, BTreeMap::from([("machine".to_owned(), "zone of machine".to_owned())]));
    }

    #[test]
    fn pods_count_while_their_stateful_set_has_released_them_or_has_yet_to_adopt_them() {
        let orphan = |name: &str, labels: Value| -> Pod {
            serde_json::from_value(json!({ "metadata": { "name": name, "labels": labels } })).unwrap()
        };
        let pods =
            [orphan("quickstart-0", json!(Identity::of(&cluster()).labels())), orphan("quickstart-1", json!({}))];
        let set = json!({ "metadata": { "uid": "set", "ownerReferences": owned_by("cluster") } });
        for children in [BTreeMap::from([(Child::StatefulSet, set)]), BTreeMap::new()] {
            let state = KubernetesState::new(cluster(), children, &pods, |_| None).unwrap();
            assert_eq!(state.pods.keys().collect::<Vec<_>>(), [&0]);
        }
    }

    #[test]
    fn a_stateful_set_of_another_owner_is_shown_but_not_used() {
        let state = state("other");
        assert!(state.children.contains_key(&Child::StatefulSet));
        assert!(state.stateful_set.is_none() && state.pods.is_empty());
    }
}

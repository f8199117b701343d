//! Everything that one reconcile knows. It is built once, by [`crate::io::observe`], and read-only afterwards.
//!
//! The operator keeps no state between reconciles: a new operator process continues from what it observes here.

pub mod arbiter;
pub mod client_secrets;
pub mod credentials;
mod default_max_age;
pub mod default_password;
pub mod diagnosis;
pub mod exited_processes;
pub mod kubernetes;
pub mod node_sizes;
pub mod nodes;
pub mod pod;
mod reply_ranges;
pub mod resize;
pub mod secrets;

use std::collections::BTreeSet;

pub use credentials::Credentials;
pub use diagnosis::Diagnosis;
pub use exited_processes::Incarnation;
use k8s_openapi::jiff::Timestamp;
pub use kubernetes::KubernetesState;
pub use nodes::{Intent, NodeReplies};
pub use pod::PodState;

use mizuya_wire::admin::MemberState;
use serde_json::json;

use super::{drift, names::Identity};
use crate::crd::OperatorFacts;

/// The complete input of planning and reporting.
#[derive(Clone, Debug)]
pub struct Observed {
    /// The CacheCluster, its children and its pods.
    pub kubernetes: KubernetesState,
    /// The nodes' status: from one node in a healthy steady state, otherwise from all (rule O23, polls at rest).
    pub nodes: NodeReplies,
    /// Unreachable incarnations of members that have certainly exited.
    pub exited: BTreeSet<Incarnation>,
    /// Why pods don't run.
    pub diagnosis: Diagnosis,
    /// The user's Secrets.
    pub credentials: Credentials,
    /// How the operator was installed.
    pub operator: OperatorFacts,
    /// The operator's clock when it began to observe.
    pub now: Timestamp,
    /// A random number, to select the polled node and to add jitter.
    pub random: u32,
}

impl Observed {
    /// Names of the cluster, its children and its pods.
    pub fn id(&self) -> Identity {
        self.kubernetes.id()
    }

    /// Returns the pods of the nodes and of the arbiter, each with its reply if it was polled.
    pub fn member_pods(&self) -> impl Iterator<Item = (&PodState, Option<&nodes::NodeReply>)> {
        let nodes = self.kubernetes.pods.iter().map(|(ordinal, pod)| (pod, self.nodes.get(*ordinal)));
        nodes.chain(self.kubernetes.arbiter.pod.iter().map(|pod| (pod, self.nodes.of_arbiter.as_ref())))
    }

    /// Whether the pod's Kubernetes node is not ready, in which case the pod may or may not still run.
    pub fn is_on_lost_node(&self, pod: &PodState) -> bool {
        pod.kubernetes_node.as_ref().is_some_and(|node| self.diagnosis.lost_nodes.contains_key(node))
    }

    /// Returns the ordinal of a pod that was removed from the `StatefulSet` but has not stopped yet.
    pub fn stopping_pod(&self) -> Option<u32> {
        let mut removed = self.kubernetes.removed_pods();
        removed.find(|(ordinal, pod)| !self.is_left_behind(*ordinal, pod)).map(|(ordinal, _)| ordinal)
    }

    /// Returns removed pods on lost Kubernetes nodes. The cache no longer needs them, but their objects remain until
    /// the Kubernetes node returns or is declared lost.
    pub fn left_behind(&self) -> impl Iterator<Item = &PodState> {
        self.kubernetes.removed_pods().filter(|(ordinal, pod)| self.is_left_behind(*ordinal, pod)).map(|(_, pod)| pod)
    }

    /// Whether the pod is on a lost Kubernetes node, and the nodes that replied no longer list it as a member.
    pub fn is_left_behind(&self, ordinal: u32, pod: &PodState) -> bool {
        let is_member = self.nodes.all_members().any(|member| self.nodes.ordinal(member) == Some(ordinal));
        self.is_on_lost_node(pod) && !is_member && !self.nodes.none_replied()
    }

    /// Returns the number of pods before a scale-up to `replicas`, until all added pods are members. They must not
    /// start a cluster of their own meanwhile (rule V3, a start without all).
    pub fn size_before_scale_up(&self, replicas: u32) -> Option<u32> {
        let kubernetes = &self.kubernetes;
        let former = kubernetes.announced_former_size().unwrap_or_else(|| kubernetes.current_replicas());
        let has_joined = |ordinal| {
            let member = self.nodes.newest_reply().and_then(|reply| self.nodes.member_in(reply, ordinal));
            member.is_some_and(|member| member.state() != MemberState::Joining)
        };
        let is_running = kubernetes.is_clustered() && kubernetes.has_run() && kubernetes.current_replicas() > 0;
        (is_running && !(former..replicas).all(has_joined)).then_some(former)
    }

    /// Returns the nodes' existing hash seed, or derives a new one that clients can't know (rule T8).
    pub fn hash_seed(&self) -> u64 {
        let of_nodes = || self.nodes.successful().map(|(_, reply)| reply.hash_seed).find(|seed| *seed != 0);
        let new = || u64::from_str_radix(&drift::hash(&json!(["hash seed", self.id().uid])), 16).unwrap_or_default();
        self.kubernetes.current_hash_seed().or_else(of_nodes).unwrap_or_else(new)
    }

    /// Image that the nodes should run (rule O2, images).
    pub fn desired_image(&self) -> String {
        let spec = &self.kubernetes.cluster.spec;
        let keeps_its_image = !spec.update.automatic && !self.kubernetes.image_was_never_pulled();
        // The pods may outlive a deleted StatefulSet, so fall back to the status.
        let asked_for = || self.kubernetes.cluster.status.as_ref()?.image.clone();
        let before = self.kubernetes.rollback_image();
        let current = before.or_else(|| self.kubernetes.current_image()).or_else(asked_for).filter(|_| keeps_its_image);
        spec.image.clone().or(current).unwrap_or_else(|| self.operator.node_image.clone())
    }
}

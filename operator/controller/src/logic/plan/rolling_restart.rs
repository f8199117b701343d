//! Replaces the pods that were created from an older template, one at a time, each after its node was drained (rules
//! O8, O9).
//!
//! A pod has to be restarted when its image or a setting changes, or after `kubectl rollout restart`. Then:
//!
//! 1. A pod whose process does not run holds no data: it is evicted immediately. So a corrected image reaches the pods
//!    that a wrong image kept from starting.
//! 2. All other pods must be healthy ([`safety_checks`]), and the pod that was replaced before must be back.
//! 3. The disruption budget is set to 0, so that no other eviction can succeed.
//! 4. The node is drained: it hands its primaries over to other nodes that have a copy.
//! 5. The pod gets the label `cache.mizuya.dev/handed-over`, which excludes it from the budget, and is evicted.
//! 6. When the new pod is ready and all copies are complete, the next pod follows. After the last pod the budget
//!    returns to 1.
//!
//! A pod that differs only in its resources is first tried [in place](super::in_place).
//!
//! # Why the label
//!
//! An eviction needs a budget that allows it. If the operator raised the budget to 1 for its own eviction, `kubectl
//! drain` could use that moment to evict another pod while this one is still leaving. With the label only the drained
//! pod can be evicted, and the budget of 0 keeps protecting the others. The API server refuses evictions while the
//! status of a budget is older than its spec, so nothing can happen between the write of the 0 and its effect either.
//!
//! If the operator dies after step 5, the drained pod can still be evicted, and the next operator raises the budget
//! again. Meanwhile `kubectl drain` waits and retries.

use std::cmp::Ordering;

use mizuya_wire::{
    Reason,
    admin::{MemberState, MemberSummary},
    wording::counted,
};

use super::{
    capacity::{self, ClusterSize},
    disruption_budget,
    in_place::{self, ResizeStage},
    missing_copies,
    operation::{DrainProgress, Operation, PlannedOperation, RestartStage},
    progress::ClusterProgress,
    safety_checks::{self, WaitReason, memory_change},
    step::KubernetesWrite,
    surge, volume_changes,
};
use crate::logic::observed::{Intent, Observed, PodState, nodes::is_leaving};

const REASON: Reason = Reason::RollingOut;
/// A running pod that stays unready for this long is evicted without a drain.
const UNREADY_LIMIT_SECONDS: i64 = 60;

/// Returns the ordinal of the outdated pod that is being restarted: its node is draining, or the pod is terminating.
pub fn current_pod(observed: &Observed) -> Option<u32> {
    let is_leaving =
        |ordinal: u32| observed.nodes.member(ordinal).is_some_and(|member| is_leaving(member, Intent::Restart));
    let mut outdated = outdated_pods(observed)?.into_iter();
    outdated.find(|(ordinal, pod)| is_leaving(*ordinal) || pod.terminating).map(|(ordinal, _)| ordinal)
}

/// Whether an outdated pod other than `except` is not ready. It must be replaced before anything else can happen,
/// because all safety checks fail until then.
pub fn another_outdated_pod_is_unready(observed: &Observed, except: u32) -> bool {
    let mut outdated = outdated_pods(observed).into_iter().flatten();
    outdated.any(|(ordinal, pod)| ordinal != except && !pod.ready)
}

/// Returns the pod that the rolling restart last took down while it was ready, if its replacement is not ready yet.
pub fn awaited_pod(observed: &Observed) -> Option<u32> {
    let kubernetes = &observed.kubernetes;
    let ordinal = observed.id().ordinal_of_pod(kubernetes.internal_status()?.restarting_pod.as_ref()?)?;
    // The loss of a Kubernetes node says nothing about the template.
    let is_settled = |pod: &PodState| pod.is_serving() || observed.is_on_lost_node(pod);
    (ordinal < kubernetes.current_replicas() && !kubernetes.pods.get(&ordinal).is_some_and(is_settled))
        .then_some(ordinal)
}

/// Whether the rolling restart gives a pod other than `except` more memory.
pub fn adds_memory(observed: &Observed, except: u32) -> bool {
    let outdated = observed.kubernetes.outdated_pods();
    let may_be_outdated = |ordinal: &u32| outdated.as_ref().is_none_or(|outdated| outdated.contains(ordinal));
    let others = (0..observed.kubernetes.current_replicas()).filter(|ordinal| *ordinal != except);
    others.filter(may_be_outdated).any(|ordinal| memory_change(observed, ordinal).is_gt())
}

/// Holds back a roll that has not begun, if the entries don't fit into the newest template. The template loses memory
/// without a change of the spec when the policy that raised it is removed.
fn lowered_template(observed: &Observed, next: &PodState) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let limit = |revision: &String| kubernetes.revisions.get(revision)?.resources.memory_limit();
    let is_lower = limit(kubernetes.newest_revision()?)? < limit(&next.revision)?;
    let budget = kubernetes.template_memory_budget()?;
    let is_untouched =
        |(ordinal, pod): (&u32, &PodState)| pod.resize.is_none() && memory_change(observed, *ordinal).is_lt();
    let has_begun = kubernetes.announced_memory_limit().is_some() || !kubernetes.pods.iter().all(is_untouched);
    if !is_lower || has_begun {
        return None;
    }
    let nodes = kubernetes.desired_replicas().max(1);
    let shortfall = capacity::check(observed, ClusterSize { nodes, budget }).err()?;
    let message = format!("the pod template has less memory than the pods: {shortfall}");
    Some(ClusterProgress::blocked(Reason::ScaleInBlocked, message))
}

/// Plans the next step of the rolling restart. Idle if no pod is outdated.
pub fn next(observed: &Observed) -> PlannedOperation {
    let Some(outdated) = outdated_pods(observed) else { return PlannedOperation::default() };
    let without_data =
        outdated.iter().filter(|(ordinal, pod)| !pod.terminating && holds_no_data(observed, *ordinal, pod));
    let evictions: Vec<KubernetesWrite> = without_data.map(|(_, pod)| evict(pod)).collect();
    if !evictions.is_empty() {
        let text = format!("replacing {} without data", counted(evictions.len() as u64, "pod"));
        return Operation::EvictPodsWithoutData(evictions).with_progress(ClusterProgress::in_progress(REASON, text));
    }
    let current = current_pod(observed);
    let replicas = observed.kubernetes.current_replicas();
    // A pod whose removal is due goes last: it may be removed before its turn comes.
    let next_to_remove = (replicas > observed.kubernetes.desired_replicas()).then(|| replicas - 1);
    let selected = outdated
        .iter()
        .find(|(ordinal, _)| Some(*ordinal) == current)
        .or_else(|| outdated.iter().find(|(_, pod)| !pod.ready))
        .or_else(|| outdated.iter().find(|(ordinal, _)| missing_copies::is_relieved_by(observed, *ordinal)))
        .or_else(|| outdated.iter().find(|(ordinal, _)| Some(*ordinal) != next_to_remove))
        .or(outdated.first());
    let Some((ordinal, pod)) = selected else { return PlannedOperation::default() };
    Restart { observed, ordinal: *ordinal, pod, outdated: outdated.len() }.next()
}

/// Returns the pods to replace, highest ordinal first. While pods lack volumes the lowest comes first, because
/// Kubernetes would not recreate a higher one. Omits pods that a scale-down has removed, and terminating pods on lost
/// Kubernetes nodes. `None` until Kubernetes has processed the newest template.
fn outdated_pods(observed: &Observed) -> Option<Vec<(u32, &PodState)>> {
    let replicas = observed.kubernetes.current_replicas();
    let outdated = observed.kubernetes.outdated_pods()?;
    let mut remaining: Vec<u32> = outdated.into_iter().filter(|ordinal| *ordinal < replicas).collect();
    if !volume_changes::pods_lack_volumes(&observed.kubernetes) {
        remaining.reverse();
    }
    let pods = remaining.into_iter().filter_map(|ordinal| Some((ordinal, observed.kubernetes.pods.get(&ordinal)?)));
    Some(pods.filter(|(_, pod)| !pod.terminating || !observed.is_on_lost_node(pod)).collect())
}

/// Whether the cache process does not run, or has never joined the cluster.
fn holds_no_data(observed: &Observed, ordinal: u32, pod: &PodState) -> bool {
    let has_no_topology = matches!(observed.nodes.get(ordinal), Some(Ok(reply)) if reply.epoch == 0);
    let never_joined = has_no_topology && observed.nodes.member(ordinal).is_none();
    !pod.running || (!pod.ready && never_joined && observed.kubernetes.is_clustered())
}

pub(super) fn evict(pod: &PodState) -> KubernetesWrite {
    let resource_version = pod.resource_version.clone();
    KubernetesWrite::EvictPod { pod: pod.name.clone(), uid: pod.uid.clone(), resource_version }
}

struct Restart<'a> {
    observed: &'a Observed,
    ordinal: u32,
    pod: &'a PodState,
    /// Number of outdated pods, this one included.
    outdated: usize,
}

impl Restart<'_> {
    fn next(&self) -> PlannedOperation {
        let name = &self.pod.name;
        if self.pod.terminating {
            return self.wait(&format!("{name} is stopping"));
        }
        if let Some(refusal) = lowered_template(self.observed, self.pod) {
            return Operation::Idle.with_progress(refusal);
        }
        if let Some(resize) = self.resize_in_place() {
            return resize;
        }
        if surge::is_needed(self.observed) {
            let text = format!("adding a pod that holds the keys while {name} is replaced");
            return Operation::Idle.with_progress(ClusterProgress::in_progress(REASON, text));
        }
        let has_begun = current_pod(self.observed) == Some(self.ordinal);
        if let Some(refusal) = surge::refused_restart(self.observed).filter(|_| self.pod.ready && !has_begun) {
            return Operation::Idle.with_progress(refusal);
        }
        if self.observed.kubernetes.current_replicas() == 1 {
            return self
                .at(RestartStage::EvictWithoutDrain(evict(self.pod)), &format!("replacing the only pod, {name}"));
        }
        if !self.observed.kubernetes.is_clustered() {
            return self.next_unclustered();
        }
        if let Err(reason) = self.is_safe() {
            let waiting = self.wait(&format!("waiting to replace {name}: {reason}"));
            let blocked = missing_copies::blocked_wait(self.observed, self.ordinal, "replaced");
            // Until the restart has begun, there is no need to block evictions.
            let operation = if has_begun { waiting.operation } else { Operation::Idle };
            return operation.with_progress(blocked.unwrap_or(waiting.progress));
        }
        if !disruption_budget::is_zero_and_enforced(self.observed) {
            return self.wait(&format!(
                "waiting to replace {name}: the disruption budget does not protect the other pods yet"
            ));
        }
        if !self.pod.ready {
            if self.pod.seconds_since_ready_changed(self.observed.now) < UNREADY_LIMIT_SECONDS {
                return self.wait(&format!(
                    "{name} is not ready and will be replaced if it is not ready within {UNREADY_LIMIT_SECONDS} s"
                ));
            }
            return self.at(
                RestartStage::EvictWithoutDrain(evict(self.pod)),
                &format!("replacing {name}, which is not ready"),
            );
        }
        match self.observed.nodes.member(self.ordinal) {
            Some(member) => self.drain(member),
            None => self.wait(&format!("{name} is not in the topology yet")),
        }
    }

    /// Plans an in-place resize. Returns `None` if the pod has to be replaced, or must wait for the safety checks.
    fn resize_in_place(&self) -> Option<PlannedOperation> {
        let observed = self.observed;
        let name = &self.pod.name;
        if observed.nodes.member(self.ordinal).is_some_and(|member| member.state() == MemberState::Leaving) {
            return None;
        }
        let has_peers = observed.kubernetes.is_clustered() && observed.kubernetes.current_replicas() > 1;
        let shrinks = memory_change(observed, self.ordinal).is_lt();
        let stage = in_place::stage(observed, self.ordinal, self.pod)?;
        let ordinal = self.ordinal;
        let operation = match stage {
            ResizeStage::Shrink(_) | ResizeStage::Start(_) if has_peers && shrinks && self.is_safe().is_err() => {
                return None;
            }
            ResizeStage::Start(write) | ResizeStage::Finish(write) => Operation::Resize { ordinal, write: Some(write) },
            ResizeStage::Wait => Operation::Resize { ordinal, write: None },
            ResizeStage::Shrink(limit) => Operation::ReduceMemory { ordinal, limit },
            ResizeStage::Infeasible(cause) => {
                let message = format!(
                    "{name} can't be resized on its Kubernetes node: {cause}. Correct spec.resources, or set \
                     placement.skipNodeSizeCheck to replace the pod if a larger node exists"
                );
                return Some(
                    Operation::Idle.with_progress(ClusterProgress::blocked(Reason::ResizeInfeasible, message)),
                );
            }
        };
        let text = format!("{} to resize; resizing {name} in place", counted(self.outdated as u64, "pod"));
        Some(operation.with_progress(ClusterProgress::in_progress(Reason::Resizing, text)))
    }

    fn is_safe(&self) -> Result<(), WaitReason> {
        safety_checks::others_are_healthy(self.observed, self.ordinal)?;
        safety_checks::newest_template_can_run(self.observed)?;
        if current_pod(self.observed) == Some(self.ordinal) || !self.pod.ready {
            return Ok(());
        }
        if let Some(ordinal) = awaited_pod(self.observed) {
            return Err(format!("{} has not come back from its restart", self.observed.id().pod(ordinal)));
        }
        if surge::roll_needs_memory(self.observed) {
            safety_checks::no_partition_moves(self.observed)?;
        }
        match memory_change(self.observed, self.ordinal) {
            Ordering::Less => safety_checks::no_partition_moves(self.observed)?,
            Ordering::Greater => safety_checks::no_pod_lacks_memory(self.observed)?,
            Ordering::Equal => {}
        }
        safety_checks::enough_memory_is_left(self.observed, self.ordinal)
    }

    /// Starts the drain, or evicts the pod once every other member confirms that it is drained.
    fn drain(&self, member: &MemberSummary) -> PlannedOperation {
        let ordinal = self.ordinal;
        let name = &self.pod.name;
        if is_leaving(member, Intent::Restart) {
            let drain = DrainProgress::new(ordinal, Intent::Restart, member);
            return match safety_checks::is_drained(self.observed, ordinal, Intent::Restart) {
                Ok(()) => {
                    let text = format!("replacing {name}, which is drained");
                    self.at(RestartStage::EvictDrained(drain, evict(self.pod)), &text)
                }
                Err(reason) => {
                    let text = drain.describe(self.observed, &reason);
                    let waiting = self.at(RestartStage::AwaitDrain(drain), &text);
                    let blocked = missing_copies::blocked_drain(self.observed, ordinal);
                    waiting.operation.with_progress(blocked.unwrap_or(waiting.progress))
                }
            };
        }
        match member.state() {
            MemberState::Leaving => self.at(RestartStage::CancelRemoval, &format!("cancelling the removal of {name}")),
            MemberState::Active | MemberState::Cordoned => {
                self.at(RestartStage::StartDrain, &format!("starting to drain {name}"))
            }
            _ => self.at(RestartStage::AwaitActiveMember, &format!("{name} is not active in the cluster yet")),
        }
    }

    /// Replaces an unclustered node, which has no data to hand over, once all others serve.
    fn next_unclustered(&self) -> PlannedOperation {
        let pods = &self.observed.kubernetes.pods;
        let others_serve =
            pods.iter().filter(|(ordinal, _)| **ordinal != self.ordinal).all(|(_, pod)| pod.is_serving());
        let all_exist = pods.len() as u32 == self.observed.kubernetes.current_replicas();
        let eviction = (others_serve && all_exist).then(|| evict(self.pod));
        self.at(RestartStage::EvictUnclustered(eviction), &format!("next is {}", self.pod.name))
    }

    fn wait(&self, text: &str) -> PlannedOperation {
        self.at(RestartStage::Wait, text)
    }

    fn at(&self, stage: RestartStage, text: &str) -> PlannedOperation {
        let text = format!("{} to replace; {text}", counted(self.outdated as u64, "pod"));
        Operation::Restart { ordinal: self.ordinal, stage }.with_progress(ClusterProgress::in_progress(REASON, text))
    }
}

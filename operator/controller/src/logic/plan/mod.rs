//! Decides what one reconcile does: [`Observed`] in, a [`Plan`] out.
//!
//! | question | module |
//! |---|---|
//! | Why does a scale-down wait? | [`scale_down`], and the checks in [`safety_checks`] |
//! | Do the entries fit into fewer or smaller nodes? | [`capacity`] |
//! | Why are new resources not applied? | [`refused_resources`] |
//! | What happens to a pod that has to be restarted? | [`rolling_restart`] |
//! | What happens if copies fit on no node? | [`missing_copies`] |
//! | Why has a cache one pod more than `replicas`? | [`surge`] |
//! | When does a cache have an arbiter? | [`arbiter`], [`arbiter_changes`] |
//! | Why does the `StatefulSet` briefly ask for fewer pods? | [`pending_pods`] |
//! | When are certificates and keys replaced? | [`rotation`] |
//! | When does the connection Secret change? | [`client_secrets`] |
//! | How are volumes added, enlarged and deleted? | [`volume_changes`] |
//! | How does `environment` change? | [`environment`] |
//! | When does a pod get new resources without a restart? | [`in_place`] |
//! | What happens at `replicas: 0`? | [`stop`] |
//! | What happens when a scale-down is cancelled? | [`cancelled_operations`] |
//! | Can `kubectl drain` evict a pod now? | [`disruption_budget`] |
//! | When do running nodes get new settings? | [`newest_files`], [`live_settings`] |
//! | Which Kubernetes objects are written? | [`child_writes`](mod@child_writes) |
//! | What happens to nodes that a deleted CacheCluster left? | [`adoption`](mod@adoption) |
//! | Why is the cluster not `Ready`? | [`remaining_work`](mod@remaining_work), [`name_conflicts`], [`paused`] |
//! | Why does a pod not run? | [`pod_problems`] |
//! | Why does the cluster not answer? | [`quorum_wait`](mod@quorum_wait) |

pub mod adoption;
pub mod arbiter;
pub mod arbiter_changes;
pub mod cancelled_operations;
pub mod capacity;
pub mod child_writes;
pub mod client_secrets;
pub mod disruption_budget;
pub mod environment;
pub mod in_place;
pub mod live_settings;
pub mod missing_copies;
pub mod name_conflicts;
pub mod newest_files;
pub mod operation;
pub mod paused;
pub mod pending_pods;
pub mod pod_problems;
pub mod progress;
pub mod quorum_wait;
pub mod refused_pods;
pub mod refused_resources;
pub mod remaining_work;
pub mod rolling_restart;
pub mod rotation;
pub mod safety_checks;
pub mod scale_down;
pub mod step;
pub mod stop;
pub mod surge;
pub mod volume_changes;
pub mod zone_annotations;

use adoption::adoption;
use cancelled_operations::{cancelled_drains, cancelled_evictions, unplanned_restart_drain};
use child_writes::{child_write, child_writes, forbidden_egress, lower_replicas, revocations};
use live_settings::changed_settings;
use mizuya_wire::Reason;
use name_conflicts::{minor_conflict, name_conflict};
use newest_files::{is_settings_change, nodes_behind, refreshes};
use operation::{DrainProgress, Operation, PlannedOperation};
use pod_problems::pod_problem;
use progress::ClusterProgress;
use remaining_work::{remaining_work, template_has_changed};
use step::{KubernetesWrite, NodeCall, Step};
use zone_annotations::{late_zones, zone_annotations};

use super::{
    children::{DesiredState, RenderError, config_map},
    names::Child,
    observed::{Incarnation, Observed, node_sizes::Size},
    queue::RequeuePolicy,
    validation,
};
use crate::crd::CacheCluster;

/// The steps of one reconcile, and the progress to report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Executed in order. A failed step is harmless, because the next reconcile observes everything again.
    pub steps: Vec<Step>,
    /// The desired number of pods.
    pub replicas: u32,
    /// Image that the nodes should run.
    pub image: String,
    /// Why the spec cannot be applied. The children stay as they are.
    pub invalid_spec: Option<String>,
    /// The drain that is running.
    pub drain: Option<DrainProgress>,
    /// Ordinal of the pod that a rolling restart is replacing, until its replacement is ready.
    pub restarting: Option<u32>,
    /// Whether this plan cancels a pod's removal. The next removal then waits for a cooldown.
    pub cancels_removal: bool,
    /// How far the cluster is from its spec.
    pub progress: ClusterProgress,
}

/// Decides what to do next.
pub fn plan(observed: &Observed) -> Plan {
    let kubernetes = &observed.kubernetes;
    let mut plan = Plan { replicas: kubernetes.desired_replicas(), image: observed.desired_image(), ..Plan::default() };
    if kubernetes.is_being_deleted() {
        // Kubernetes deletes the children by their owner references (rule O19, deletion). Nothing is recreated
        // meanwhile.
        plan.progress =
            ClusterProgress::in_progress(Reason::Deleting, "Kubernetes is deleting the objects of the cluster");
        return plan;
    }
    if let Some(conflict) = name_conflict(kubernetes) {
        plan.progress = conflict;
        return plan;
    }
    if let Some(adoption) = adoption(kubernetes, &plan) {
        return adoption;
    }
    let planned = if kubernetes.cluster.spec.paused { PlannedOperation::default() } else { next_operation(observed) };
    plan.drain = planned.operation.drain().cloned();
    plan.restarting = planned.operation.restarting_pod().or_else(|| rolling_restart::awaited_pod(observed));
    let refusal = refused_resources::refusal(observed).filter(|_| !kubernetes.cluster.spec.paused);
    let mut cluster = refusal.as_ref().map_or(&kubernetes.cluster, |refusal| &refusal.cluster).clone();
    if volume_changes::waits_for_pods(
        kubernetes,
        surge::with_surge(observed, plan.replicas).max(kubernetes.current_replicas()),
    ) {
        cluster.spec.storage = None;
    }
    let cluster = &cluster;
    if let Err(error) = plan.add_steps(observed, cluster, planned) {
        plan.refuse(observed, cluster, &error);
    } else if let Some(refusal) = refusal {
        plan.progress = match (refusal.progress, plan.progress) {
            (waiting @ ClusterProgress::InProgress { .. }, blocked @ ClusterProgress::Blocked { .. }) => {
                blocked.followed_by("Also", &waiting)
            }
            (refused, other) => refused.followed_by("Also", &other),
        };
    }
    if let Some(conflict) = minor_conflict(kubernetes) {
        plan.steps.retain(|step| step.written_child().is_none_or(Child::is_needed_by_nodes));
        plan.progress = conflict.followed_by("Also", &plan.progress);
    }
    // Certificates must be renewed even while the spec is invalid.
    if plan.invalid_spec.is_none() || kubernetes.has_workload() {
        plan.steps.splice(0..0, rotation::steps(observed));
    }
    if let Some(generating) = client_secrets::generating(observed) {
        plan.progress = generating;
        plan.invalid_spec = None;
    }
    plan.steps.splice(0..0, client_secrets::steps(observed, &plan));
    if let Some(rotating) = rotation::progress(observed) {
        plan.progress = if plan.progress == ClusterProgress::Complete {
            rotating
        } else {
            plan.progress.followed_by("Also", &rotating)
        };
    }
    plan.progress = disruption_budget::with_refusal(observed, plan.progress);
    let correction = kubernetes.misreported_replicas().map(|replicas| KubernetesWrite::CorrectScale { replicas });
    plan.steps.extend(correction.map(Step::from));
    if !kubernetes.cluster.spec.paused {
        plan.steps.extend(volume_changes::steps(observed, &plan.progress));
        plan.steps.extend(late_zones(observed));
    }
    plan.report_ended(observed);
    plan
}

/// Chooses between a scale-down and a rolling restart: at most one pod goes down at a time (rule O30, order of
/// changes).
fn next_operation(observed: &Observed) -> PlannedOperation {
    let kubernetes = &observed.kubernetes;
    let current = kubernetes.current_replicas();
    let desired = kubernetes.desired_replicas();
    if kubernetes.stateful_set.is_none() {
        return PlannedOperation::default();
    }
    if let Some(stop_or_start) = stop::next(observed) {
        return stop_or_start;
    }
    if let Some(replacement) = arbiter_changes::replacement(observed) {
        return replacement;
    }
    let roll = rolling_restart::next(observed);
    // Restart the pod that will remain alone first, while another pod can still hold its keys.
    let becomes_single = current == 2 && desired == 1 && kubernetes.is_clustered();
    let first_is_outdated = kubernetes.outdated_pods().is_none_or(|outdated| outdated.contains(&0));
    if volume_changes::adds_volumes(kubernetes) && becomes_single {
        return Operation::Idle.with_progress(ClusterProgress::in_progress(
            Reason::ChangingVolumes,
            "volumes are added when all pods are ready",
        ));
    }
    let has_surged = current == desired + 1 && surge::roll_needs_memory(observed);
    if current <= desired
        || has_surged
        || (becomes_single && first_is_outdated)
        || volume_changes::blocks_removal(kubernetes)
    {
        return roll;
    }
    let last = current - 1;
    let removal = scale_down::next(observed, desired);
    if scale_down::last_pod_needs_no_drain(observed) && !removal.operation.is_idle() {
        return removal;
    }
    let restarts_another = rolling_restart::current_pod(observed).is_some_and(|ordinal| ordinal != last);
    if restarts_another || rolling_restart::another_outdated_pod_is_unready(observed, last) {
        return roll;
    }
    if rolling_restart::adds_memory(observed, last) {
        if kubernetes.outdated_pods().is_none() {
            return Operation::Idle.with_progress(template_has_changed());
        }
        return if roll.operation.is_idle() && !removal.operation.is_idle() { removal } else { roll };
    }
    if removal.operation.is_idle() && roll.progress != ClusterProgress::Complete {
        return roll.operation.with_progress(roll.progress.followed_by("Also", &removal.progress));
    }
    removal
}

impl Plan {
    /// Whether the spec asks for no pods, and all of them have ended.
    pub fn is_stopped(&self) -> bool {
        self.replicas == 0 && self.progress == ClusterProgress::Complete
    }

    /// Selects the requeue policy for this cluster.
    pub fn requeue_policy(&self, observed: &Observed) -> RequeuePolicy {
        let is_stalled_by_pods = matches!(self.progress, ClusterProgress::Blocked { .. })
            && pod_problem(observed).as_ref() == Some(&self.progress);
        if is_stalled_by_pods && self.steps.is_empty() && observed.kubernetes.running_nodes().is_empty() {
            RequeuePolicy::StalledWithoutNodes
        } else if self.progress == ClusterProgress::Complete && self.steps.is_empty() {
            RequeuePolicy::Steady
        } else {
            RequeuePolicy::Converging
        }
    }

    /// Adds child writes, then cancellations of earlier operations, then the operation's own steps. If the pod template
    /// changes, the operation waits for the next reconcile, because only then does Kubernetes know which pods are
    /// outdated.
    ///
    /// `cluster` is the CacheCluster to render the children from: the observed one, without the changes of resources or
    /// storage that can't be applied now.
    fn add_steps(
        &mut self,
        observed: &Observed,
        cluster: &CacheCluster,
        planned: PlannedOperation,
    ) -> Result<(), RenderError> {
        if let Some(problem) = &observed.credentials.problem {
            return Err(RenderError(problem.clone()));
        }
        let kubernetes = &observed.kubernetes;
        let operation = &planned.operation;
        let desired = self.desired_state(observed, cluster, operation);
        let operation_steps = operation.steps();
        let takes_a_step = !operation_steps.is_empty() || operation.lowers_replicas_to().is_some();
        validation::check(&desired)?;
        let mut writes = child_writes(kubernetes, &desired)?;
        writes.retain(|write| !arbiter_changes::holds_back(observed, write));
        let revision = config_map::settings(&desired)?.revision;
        // Refresh the pods only in a later reconcile, after the kubelet can have seen the new file.
        let has_newest_file = !writes.iter().any(is_settings_change);
        let mut steps: Vec<Step> = writes.into_iter().map(Step::from).collect();
        let template_changes = steps.iter().filter_map(Step::written_child).any(Child::is_workload);
        let deletes_arbiter =
            steps.iter().any(|step| step.written_child() == Some(Child::Arbiter) && step.applied_child().is_none());
        steps.extend(zone_annotations(kubernetes));
        steps.extend(surge::labels(kubernetes));
        if kubernetes.cluster.spec.paused {
            let pending_changes = paused::pending_changes(observed, &desired)?;
            self.progress =
                pending_changes.unwrap_or_else(|| remaining_work(observed, self.replicas, template_changes));
            self.steps = steps;
            return Ok(());
        }
        let cancelled = cancelled_drains(observed, operation.reserved_pod());
        let is_scaling_down = kubernetes.current_replicas() > self.replicas;
        self.cancels_removal = !is_scaling_down && cancelled.iter().any(|drain| drain.was_removal);
        if self.drain.is_none() {
            self.drain = unplanned_restart_drain(observed, operation.reserved_pod());
        }
        steps.extend(cancelled_evictions(observed, operation));
        // The uncordon erases the only trace of the removal, so the start of the cooldown must be stored first.
        let is_stored = kubernetes.internal_status().is_some_and(|status| status.cancels_removal);
        if is_stored || !self.cancels_removal {
            steps.extend(cancelled.into_iter().map(|drain| NodeCall::Uncordon { member: drain.member }.into()));
        }
        // Don't forget the members of a stopped cache: they will return.
        let members = self.replicas.max(desired.stopped_replicas.unwrap_or_default());
        let without_pod = scale_down::members_without_pod(observed, members);
        steps.extend(without_pod.into_iter().map(|member| NodeCall::Forget { member }.into()));
        steps.extend(arbiter_changes::removal(observed));
        let settings = changed_settings(observed);
        steps.extend(settings.map(|settings| NodeCall::ApplySettings(settings).into()));
        if !takes_a_step && has_newest_file {
            steps.extend(refreshes(observed, Some(&revision)));
        }
        if !template_changes && !deletes_arbiter {
            steps.extend(operation_steps);
            let for_room = pending_pods::lowers_replicas_to(observed, operation);
            let lowered = DesiredState { is_lowered_for_room: for_room.is_some(), ..desired.clone() };
            let to = operation.lowers_replicas_to().or(for_room);
            steps.extend(to.and_then(|to| lower_replicas(kubernetes, &lowered, to)).map(Step::from));
        }
        self.progress = match (planned.progress, pod_problem(observed)) {
            (ClusterProgress::Complete, _) => remaining_work(observed, self.replicas, template_changes),
            // Don't report `Stalled` yet: the new template may add the missing memory, and GitOps tools give up at the
            // first `Stalled`.
            (ClusterProgress::Blocked { .. }, _) if template_changes => template_has_changed(),
            (waiting @ ClusterProgress::InProgress { .. }, Some(problem)) if !takes_a_step => {
                problem.followed_by("Until then", &waiting)
            }
            (blocked @ ClusterProgress::Blocked { .. }, Some(problem)) => blocked.followed_by("Also", &problem),
            (progress, _) => progress,
        };
        if self.progress == ClusterProgress::Complete && settings.is_some() {
            self.progress =
                ClusterProgress::in_progress(Reason::ApplyingSettings, "sending the new settings to the nodes");
        }
        if self.progress == ClusterProgress::Complete
            && let Some(refusal) = live_settings::refused_factor(observed)
        {
            self.progress = refusal;
        }
        let behind = nodes_behind(observed, &revision);
        if self.progress == ClusterProgress::Complete && !behind.is_empty() {
            let pods: Vec<String> = behind.into_iter().map(|ordinal| kubernetes.pod_name(ordinal)).collect();
            let text = format!("waiting for these pods to load the newest settings: {}", pods.join(", "));
            self.progress = ClusterProgress::in_progress(Reason::ApplyingSettings, text);
        }
        self.steps = steps;
        Ok(())
    }

    /// Replaces the steps with those that a running cache needs although its spec is invalid.
    fn refuse(&mut self, observed: &Observed, cluster: &CacheCluster, error: &RenderError) {
        let kubernetes = &observed.kubernetes;
        self.progress = ClusterProgress::blocked(Reason::ConfigRefused, error.to_string());
        self.invalid_spec = Some(error.to_string());
        let desired = self.desired_state(observed, cluster, &Operation::Idle);
        let budget =
            kubernetes.stateful_set.as_ref().map(|_| child_write(kubernetes, &desired, Child::DisruptionBudget));
        let writes = budget.and_then(Result::ok).flatten().into_iter().chain(forbidden_egress(kubernetes, &desired));
        self.steps = writes.chain(revocations(kubernetes, &desired)).map(Step::from).collect();
        // A pod that restarts meanwhile needs its zone annotation to start.
        self.steps.extend(zone_annotations(kubernetes));
        self.steps.extend(refreshes(observed, kubernetes.settings_revision()));
    }

    /// Prepends the reports of exited processes, because nodes without a quorum reject all other calls. Members that
    /// this plan removes are skipped.
    fn report_ended(&mut self, observed: &Observed) {
        let is_forgotten =
            |incarnation: &Incarnation| self.steps.contains(&NodeCall::Forget { member: incarnation.member }.into());
        let exited = observed.exited.iter().filter(|incarnation| !is_forgotten(incarnation));
        let reports: Vec<Step> = exited.map(|incarnation| NodeCall::ReportEnded(*incarnation).into()).collect();
        self.steps.splice(0..0, reports);
    }

    /// Builds the input for rendering the children. During a scale-down the `StatefulSet` keeps its current size: only
    /// [`KubernetesWrite::LowerReplicas`] lowers it.
    fn desired_state<'a>(
        &self,
        observed: &'a Observed,
        cluster: &'a CacheCluster,
        operation: &Operation,
    ) -> DesiredState<'a> {
        let kubernetes = &observed.kubernetes;
        let restoring = stop::restoring_replicas(observed);
        let wanted = restoring.unwrap_or_else(|| surge::with_announced_surge(observed, self.replicas));
        let size_limit = pending_pods::size_limit(observed);
        let replicas = kubernetes.current_replicas().max(wanted.min(size_limit.unwrap_or(wanted)));
        // Kubernetes decides on the number of pods in a `DaemonSet`.
        let replicas = if cluster.spec.placement.per_node { self.replicas } else { replicas };
        let stopped_replicas = if replicas == 0 { kubernetes.stopped_replicas() } else { restoring };
        let existing = kubernetes.pods.keys().next_back().map_or(0, |ordinal| ordinal + 1);
        // Drop the setting after the rolling restart, so that others, such as the Vertical Pod Autoscaler, can change
        // the limit.
        let is_rolling = kubernetes.outdated_pods().is_none_or(|outdated| !outdated.is_empty());
        let memory_limit =
            operation.memory_limit().or_else(|| kubernetes.announced_memory_limit().filter(|_| is_rolling));
        // Either node may be the only voter, so the other must start no cluster with a third (rule V3).
        let is_bare_pair = replicas >= 2 && arbiter::lacks_third_voter(observed);
        DesiredState {
            cluster,
            id: observed.id(),
            replicas: replicas as i32,
            stopped_replicas,
            surged_from: surge::surged_from(observed, self.replicas),
            is_lowered_for_room: kubernetes.is_lowered_for_room() && size_limit.is_some(),
            peers: replicas.max(existing).max(stopped_replicas.unwrap_or_default()),
            former_size: if is_bare_pair { Some(2) } else { observed.size_before_scale_up(replicas) },
            has_arbiter: arbiter::is_needed(observed),
            runs_arbiter: (replicas > 0 || !kubernetes.pods.is_empty()) && !arbiter_changes::leaves_room(observed),
            image: self.image.clone(),
            template_version: kubernetes.template_version(&self.image),
            budget: disruption_budget::budget(observed, operation, replicas),
            environments: environment::environments(observed),
            hash_seed: observed.hash_seed(),
            stored_cluster_id: kubernetes.stored_cluster_id(),
            has_default_password: kubernetes.has_default_password,
            memory_limit: memory_limit.filter(|limit| *limit == Size::of_spec(&cluster.spec).memory),
            adds_encryption: volume_changes::adds_encryption(observed),
            volume_size: kubernetes.volume_size(),
            assigns_groups: kubernetes.assigns_groups,
            load_servers: &observed.credentials.load_servers,
            operator: &observed.operator,
        }
    }
}

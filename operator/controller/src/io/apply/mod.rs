//! Executes the steps of a plan in order, through [`kubernetes_writes`] and [`node_calls`].

pub mod kubernetes_writes;
pub mod node_calls;

use std::sync::Arc;

use kubernetes_writes::KubernetesWriter;
use node_calls::NodeCaller;
use tracing::{info, warn};

use super::{kubernetes_error::KubernetesError, metrics::Metrics, node_client::NodeError, observe::Observer};
use crate::logic::{
    observed::Observed,
    plan::{Plan, step::Step},
    report::{ApplyOutcome, Failure, FailureKind},
};

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The API server refused, or did not reply.
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
    /// A user's disruption budget blocked an eviction. The operator's own budget never does, because the pod is
    /// excluded from it first.
    #[error(
        "a user-defined PodDisruptionBudget blocks the restart of pod {pod}: {reason}; make it allow one disruption, \
         or delete it"
    )]
    EvictionRefused {
        pod: String,
        /// The API server's explanation, which names the budget.
        reason: String,
    },
    /// The nodes refused the call, or did not reply.
    #[error("{0} failed: {1}")]
    Node(&'static str, #[source] NodeError),
    /// A user changed the spec after it was observed, perhaps to cancel this step.
    #[error("the spec of {0} has changed since it was observed")]
    SpecChanged(String),
    /// The content of a Secret could not be computed.
    #[error("cannot write the cache's own Secrets: {0}")]
    Certificate(#[from] mizuya_pki::Error),
}

impl StepError {
    /// Whether the step failed because the observation was stale. This is harmless: the next reconcile observes again.
    fn is_conflict(&self) -> bool {
        matches!(self, Self::SpecChanged(_)) || matches!(self, Self::Kubernetes(error) if error.is_conflict())
    }

    /// Whether the namespace is being deleted, which leaves nothing to reconcile.
    fn is_namespace_terminating(&self) -> bool {
        matches!(self, Self::Kubernetes(error) if error.is_namespace_terminating())
    }

    fn kind(&self) -> FailureKind {
        match self {
            Self::EvictionRefused { .. } => FailureKind::EvictionRefused,
            Self::Kubernetes(error) if error.is_invalid() => FailureKind::Invalid,
            Self::Kubernetes(error) if error.is_forbidden() => FailureKind::Forbidden,
            _ => FailureKind::Other,
        }
    }
}

/// Why a plan was abandoned without a report. A failed step is not one of these: it is part of the [`ApplyOutcome`].
#[derive(Debug, thiserror::Error)]
pub enum PlanAborted {
    /// The observation was stale, so the remaining steps may be wrong.
    #[error(transparent)]
    Conflict(StepError),
    /// Nothing is left to reconcile.
    #[error("the namespace is being deleted")]
    NamespaceTerminating,
}

pub struct Applier {
    pub nodes: NodeCaller,
    pub metrics: Arc<Metrics>,
}

impl Applier {
    /// Executes a plan. A failed step skips only the later steps that may depend on it (rule O39, failed steps). The
    /// first failure is returned in the `Ok` outcome.
    pub async fn apply(
        &self,
        observer: &Observer,
        observed: &Observed,
        plan: &Plan,
    ) -> Result<ApplyOutcome, PlanAborted> {
        let id = observed.id();
        let cluster = &id.name;
        let namespace = &id.namespace;
        let writer = KubernetesWriter { observer, observed, id: &id };
        let mut outcome = ApplyOutcome::default();
        let mut conflict = None;
        let mut lacks_prerequisite = false;
        for step in &plan.steps {
            let lacks_policy = step.needed_policy().is_some_and(|policy| {
                let creates = |step: &Step| step.applied_child() == Some(policy);
                !observed.kubernetes.children.contains_key(&policy)
                    && plan.steps.iter().any(creates)
                    && !outcome.done.iter().any(creates)
            });
            if lacks_policy || lacks_prerequisite && step.needs_earlier_steps() {
                continue;
            }
            self.metrics.step_started(step);
            let result = match step {
                Step::Kubernetes(write) => writer.write(write).await,
                Step::Node(call) => {
                    self.nodes.call(observed, call).await.map_err(|it| StepError::Node(call.name(), it))
                }
            };
            match result {
                Ok(()) => outcome.done.push(step.clone()),
                Err(error) if error.is_namespace_terminating() => return Err(PlanAborted::NamespaceTerminating),
                Err(error) if error.is_conflict() => {
                    info!(%cluster, %namespace, %error, "conflict; observing again");
                    conflict = Some(error);
                    if step.is_prerequisite() {
                        break;
                    }
                }
                Err(error) => {
                    warn!(%cluster, %namespace, %error, "step failed");
                    outcome.failure.get_or_insert(Failure { message: error.to_string(), kind: error.kind() });
                    lacks_prerequisite |= step.is_prerequisite();
                }
            }
        }
        conflict.map_or(Ok(outcome), |error| Err(PlanAborted::Conflict(error)))
    }
}

//! Reports a reconcile to the user: the new status with its conditions, and events.

mod conditions;
pub mod events;
mod failure_domains;
mod problems;
mod sizing;
mod statistics;
mod status;
mod text_limits;
pub mod unreadable;

use events::Event;

use super::{
    observed::Observed,
    plan::{
        Plan,
        step::{KubernetesWrite, Step},
    },
};
use crate::crd::CacheClusterStatus;

/// What happened to the steps of a plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// Steps that succeeded.
    pub done: Vec<Step>,
    /// The first step that failed. After it only children are written.
    pub failure: Option<Failure>,
}

/// A step that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What failed, and why.
    pub message: String,
    pub kind: FailureKind,
}

/// Whether it helps to try a step again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The API server found the object invalid: not before the spec changes.
    Invalid,
    /// A quota, a policy or the operator's role forbids it: usually not before somebody changes that.
    Forbidden,
    /// A user's disruption budget refuses an eviction: usually not before somebody changes that.
    EvictionRefused,
    /// A conflict, or another answer that should pass at once, has lasted.
    Lasting,
    /// It may.
    Other,
}

/// What the user sees of a reconcile.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The complete new status.
    pub status: CacheClusterStatus,
    /// In the order in which they are published.
    pub events: Vec<Event>,
}

/// A reconcile whose steps were carried out.
#[derive(Clone, Copy, Debug)]
struct Reconciled<'a> {
    observed: &'a Observed,
    plan: &'a Plan,
    outcome: &'a Outcome,
    /// The status that the reconcile before wrote.
    previous: &'a CacheClusterStatus,
}

impl Reconciled<'_> {
    /// The size that this reconcile wrote to `spec.replicas`.
    fn written_replicas(&self) -> Option<u32> {
        self.outcome.done.iter().find_map(|step| match step {
            Step::Kubernetes(KubernetesWrite::CorrectScale { replicas }) => Some(*replicas),
            _ => None,
        })
    }

    /// The generation that the new status describes. The operator's own write to `spec.replicas` raises the generation,
    /// and must not look like a user's change. That write names the resource version, so no other change came between.
    fn generation(&self) -> Option<i64> {
        let observed = self.observed.kubernetes.cluster.metadata.generation?;
        Some(observed + i64::from(self.written_replicas().is_some()))
    }
}

/// Compares with the previous status too: an event is only published when something changes.
pub fn report(observed: &Observed, plan: &Plan, outcome: &Outcome) -> Report {
    let previous = observed.kubernetes.cluster.status.clone().unwrap_or_default();
    let reconciled = Reconciled { observed, plan, outcome, previous: &previous };
    let mut status = status::status(&reconciled);
    status.conditions = conditions::conditions(&reconciled, &status.problems);
    let mut events = events::of_steps(&reconciled);
    events.extend(events::of_changes(&previous, &status));
    Report { status, events }
}

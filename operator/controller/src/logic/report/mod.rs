//! Reports a reconcile to the user: the new status with its conditions, and events.

mod conditions;
pub mod events;
mod failure_domains;
mod problems;
pub mod ranking;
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

/// The result of executing a plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApplyOutcome {
    /// Steps that succeeded.
    pub done: Vec<Step>,
    /// The first step that failed.
    pub failure: Option<Failure>,
}

/// A step that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What failed, and why.
    pub message: String,
    pub kind: FailureKind,
}

/// Classifies a failure by whether retrying can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The API server rejected the object as invalid. Only a spec change helps.
    Invalid,
    /// A quota, an admission policy or RBAC forbids the write. Usually needs user action.
    Forbidden,
    /// A user's disruption budget blocks an eviction. Usually needs user action.
    EvictionRefused,
    /// A conflict, or another normally transient error, has persisted.
    Persistent,
    /// The failure may be transient.
    Other,
}

/// The user-visible output of a reconcile.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The complete new status.
    pub status: CacheClusterStatus,
    /// In the order in which they are published.
    pub events: Vec<Event>,
}

/// A reconcile whose steps have been executed.
#[derive(Clone, Copy, Debug)]
struct Reconciled<'a> {
    observed: &'a Observed,
    plan: &'a Plan,
    outcome: &'a ApplyOutcome,
    /// The status that the previous reconcile wrote.
    previous: &'a CacheClusterStatus,
}

impl Reconciled<'_> {
    /// The size that `KubernetesWrite::CorrectScale` wrote to the `CacheCluster`'s `spec.replicas` in this reconcile,
    /// if any.
    fn corrected_spec_replicas(&self) -> Option<u32> {
        self.outcome.done.iter().find_map(|step| match step {
            Step::Kubernetes(KubernetesWrite::CorrectScale { replicas }) => Some(*replicas),
            _ => None,
        })
    }

    /// Returns the generation that the new status describes. The operator's own write to `spec.replicas` raises the
    /// generation, and must not look like a user's change. That write is conditional on the resource version, so no
    /// other change came in between.
    fn generation(&self) -> Option<i64> {
        let observed = self.observed.kubernetes.cluster.metadata.generation?;
        Some(observed + i64::from(self.corrected_spec_replicas().is_some()))
    }
}

/// Builds the status and the events. Events are only emitted for differences from the previous status.
pub fn report(observed: &Observed, plan: &Plan, outcome: &ApplyOutcome) -> Report {
    let previous = observed.kubernetes.cluster.status.clone().unwrap_or_default();
    let reconciled = Reconciled { observed, plan, outcome, previous: &previous };
    let mut status = status::status(&reconciled);
    status.conditions = conditions::conditions(&reconciled, &status.problems);
    let mut events = events::of_steps(&reconciled);
    events.extend(events::of_spec(&reconciled));
    events.extend(events::of_changes(&previous, &status));
    Report { status, events }
}

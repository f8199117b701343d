//! An operation takes one pod down: [`super::scale_down`] removes it permanently, [`super::rolling_restart`] replaces
//! it. At most one operation runs at a time, and each reconcile derives its next steps from the observed state.

use mizuya_wire::admin::MemberSummary;

use super::{progress::Progress, step::Step};
use crate::logic::observed::{Intent, Observed};

/// The next steps of the operation. The default is: nothing to do.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Operation {
    /// Steps that are safe to take now. Empty while the operation waits.
    pub steps: Vec<Step>,
    /// Ordinal of the pod that goes down. Its cordon or drain is kept; those of all other pods are cancelled.
    pub pod: Option<u32>,
    /// Nobody else may evict a pod meanwhile: the disruption budget is set to 0 (rule O9, disruption budget).
    pub blocks_evictions: bool,
    /// The `StatefulSet` can be lowered to this number of pods.
    pub lower_to: Option<u32>,
    /// Ordinal of a ready pod that is being replaced.
    pub restarts: Option<u32>,
    /// The lower memory limit that all nodes must reach before their pods are resized.
    pub memory_limit: Option<u64>,
    /// The drain that is running.
    pub drain: Option<DrainProgress>,
    /// The progress to report in the status.
    pub progress: Progress,
}

impl Operation {
    /// Creates an operation without steps, which only reports what it waits for.
    pub(super) fn waiting(progress: Progress) -> Self {
        Self { progress, ..Self::default() }
    }

    /// Whether the operation has no steps and reserves no pod, so that another operation can run instead.
    pub(super) fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.pod.is_none() && !self.blocks_evictions && self.lower_to.is_none()
    }
}

/// A member that is being drained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainProgress {
    /// The ordinal of the member's pod.
    pub member: u32,
    /// Whether the member will return.
    pub intent: Intent,
    /// Partitions that still have to move.
    pub partitions_left: u32,
}

impl DrainProgress {
    pub(super) fn new(ordinal: u32, intent: Intent, member: &MemberSummary) -> Self {
        Self { member: ordinal, intent, partitions_left: intent.partitions_left(member) }
    }

    /// Text for the status, such as `drain of quickstart-2: 61 of 170 partitions left`. When none are left,
    /// `waiting_for` is why the drain is not complete.
    pub(super) fn describe(&self, observed: &Observed, waiting_for: &str) -> String {
        let pod = observed.id().pod(self.member);
        let left = self.partitions_left;
        if left == 0 {
            return format!("drain of {pod}: no partitions left; {waiting_for}");
        }
        let status = observed.kubernetes.cluster.status.as_ref().and_then(|status| status.drain.as_ref());
        let at_start = status.filter(|drain| drain.pod == pod).map_or(left, |drain| drain.partitions as u32);
        format!("drain of {pod}: {left} of {} partitions left", at_start.max(left))
    }
}

//! How far the cluster is from its spec. The conditions `Ready`, `Reconciling` and `Stalled` come from this (rule O21,
//! conditions).

use mizuya_wire::Reason;

/// The state of the cluster relative to its spec. Each variant makes exactly one of the three conditions true.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClusterProgress {
    /// The cluster matches its spec (`Ready`).
    #[default]
    Complete,
    /// The operator or Kubernetes is still working toward the spec (`Reconciling`).
    InProgress {
        reason: Reason,
        /// The current activity, or what it waits for.
        message: String,
    },
    /// Nothing will happen until a user fixes the problem (`Stalled`).
    Blocked {
        reason: Reason,
        /// The problem and how to fix it.
        message: String,
    },
}

impl ClusterProgress {
    pub(super) fn in_progress(reason: Reason, message: impl Into<String>) -> Self {
        Self::InProgress { reason, message: message.into() }
    }

    pub(super) fn blocked(reason: Reason, message: impl Into<String>) -> Self {
        Self::Blocked { reason, message: message.into() }
    }

    /// Appends the message of `other`, introduced by `word`.
    pub(super) fn followed_by(mut self, word: &str, other: &Self) -> Self {
        if let Self::InProgress { message, .. } | Self::Blocked { message, .. } = &mut self
            && let Self::InProgress { message: more, .. } | Self::Blocked { message: more, .. } = other
        {
            *message = format!("{message}. {word}: {more}");
        }
        self
    }
}

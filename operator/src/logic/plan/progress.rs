//! How far the cluster is from its spec. The conditions `Ready`, `Reconciling` and `Stalled` come from this (rule O21, conditions).

/// Reason of the conditions if Kubernetes has no node for pods of the new size.
pub const INFEASIBLE: &str = "ResizeInfeasible";

/// Exactly one of the three conditions is true.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Progress {
    /// The cluster matches its spec (`Ready`).
    #[default]
    Complete,
    /// The operator or Kubernetes is still working on it (`Reconciling`).
    InProgress {
        /// Reason of the condition: one word in `CamelCase`.
        reason: String,
        /// What happens now, or what it waits for.
        message: String,
    },
    /// It will not continue until somebody fixes the problem (`Stalled`).
    Blocked {
        /// Reason of the condition: one word in `CamelCase`.
        reason: String,
        /// The problem and how to fix it.
        message: String,
    },
}

impl Progress {
    pub(super) fn in_progress(reason: &str, message: impl Into<String>) -> Self {
        Self::InProgress { reason: reason.to_owned(), message: message.into() }
    }

    pub(super) fn blocked(reason: &str, message: impl Into<String>) -> Self {
        Self::Blocked { reason: reason.to_owned(), message: message.into() }
    }

    /// Adds the message of another one, after a word that says how they belong together.
    pub(super) fn with(mut self, word: &str, other: &Self) -> Self {
        if let Self::InProgress { message, .. } | Self::Blocked { message, .. } = &mut self
            && let Self::InProgress { message: more, .. } | Self::Blocked { message: more, .. } = other
        {
            *message = format!("{message}. {word}: {more}");
        }
        self
    }
}

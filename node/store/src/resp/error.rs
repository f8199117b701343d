//! Errors, and what they say about the effect of their request (rule C8, not executed).
//!
//! The outcome is a type, also between nodes. The text is produced for the client, so no script or value can imitate an
//! outcome.

use std::{borrow::Cow, fmt};

/// The error with which a request has failed.
#[derive(Clone, PartialEq, Eq)]
pub enum Error {
    /// The command or script itself has failed. The text begins with a prefix such as `ERR`. A script keeps the writes
    /// that it has made before.
    Command(String),
    /// Nothing was executed, so the client may repeat the request. The text gives the reason and the remedy.
    NotExecuted(Obstacle, Cow<'static, str>),
    /// The request may have been executed, also in part. No client library retries it (rule F1, repeated commands).
    OutcomeUnknown(Cow<'static, str>),
}

/// Why a request was not executed. Clients tell the obstacles apart by [their prefixes](Obstacle::prefix).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The node is not a member yet.
    Loading,
    /// The node has no lease.
    ClusterQuorum,
    /// A primary, a replica or a lock was not available in time.
    Unavailable,
    /// Too few copies are in sync for a write.
    WriteQuorum,
    /// Too few copies are in sync for a read.
    ReadQuorum,
    /// A queue or a pool is full.
    Overloaded,
    /// The request spans partitions, and is too large to be isolated.
    CrossSlot,
}

const OUTCOME_UNKNOWN: &str = "OUTCOMEUNKNOWN";

impl Obstacle {
    const ALL: [Self; 7] = [
        Self::Loading,
        Self::ClusterQuorum,
        Self::Unavailable,
        Self::WriteQuorum,
        Self::ReadQuorum,
        Self::Overloaded,
        Self::CrossSlot,
    ];

    /// Returns the first word of the error's text.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Loading => "LOADING",
            Self::ClusterQuorum => "CLUSTERQUORUM",
            Self::Unavailable => "UNAVAILABLE",
            Self::WriteQuorum => "WRITEQUORUM",
            Self::ReadQuorum => "READQUORUM",
            Self::Overloaded => "OVERLOADED",
            Self::CrossSlot => "CROSSSLOT",
        }
    }
}

impl Error {
    /// Returns the text that a client gets.
    pub fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Command(text) => text.into(),
            Self::NotExecuted(obstacle, reason) => format!("{} not executed: {reason}", obstacle.prefix()).into(),
            Self::OutcomeUnknown(reason) => format!("{OUTCOME_UNKNOWN} {reason}").into(),
        }
    }

    /// Returns the approximate length of the text.
    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Command(text) => text.len(),
            Self::NotExecuted(_, reason) | Self::OutcomeUnknown(reason) => reason.len() + 28,
        }
    }

    /// Returns the type and the content of the line for another node. No command replies with a bulk error, so `!`
    /// marks the errors that have an outcome.
    pub(super) fn for_peer(&self) -> (u8, Cow<'_, str>) {
        match self {
            Self::Command(text) => (b'-', text.into()),
            Self::NotExecuted(obstacle, reason) => (b'!', format!("{} {reason}", obstacle.prefix()).into()),
            Self::OutcomeUnknown(_) => (b'!', self.text()),
        }
    }

    /// Decodes a line of the type `!` from [`Error::for_peer`].
    pub(super) fn from_peer(line: &str) -> Option<Self> {
        let (tag, reason) = line.split_once(' ')?;
        let reason = reason.to_owned().into();
        if tag == OUTCOME_UNKNOWN {
            return Some(Self::OutcomeUnknown(reason));
        }
        Obstacle::ALL
            .into_iter()
            .find(|obstacle| obstacle.prefix() == tag)
            .map(|obstacle| Self::NotExecuted(obstacle, reason))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text().fmt(formatter)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text(), formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Reply, *};

    #[test]
    fn an_outcome_survives_the_way_through_another_node_and_no_text_imitates_one() {
        let refusals = Obstacle::ALL.map(|obstacle| Reply::not_executed(obstacle, "try again"));
        for typed in refusals.into_iter().chain([Reply::outcome_unknown("read first")]) {
            let imitation = Reply::error(typed.error_text().unwrap());
            let [typed, imitation] = [typed, imitation].map(|reply| Reply::from_resp3(&reply.to_resp3()).unwrap());
            assert_eq!(typed.error_text(), imitation.error_text());
            assert!(typed.promises_no_effect() != typed.is_outcome_unknown(), "{typed:?}");
            assert!(typed.after_writes().is_outcome_unknown());
            assert!(!imitation.promises_no_effect() && !imitation.is_outcome_unknown(), "{imitation:?}");
            assert_eq!(imitation.clone().after_writes(), imitation);
        }
    }
}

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
    /// The command exceeds a limit of size or memory, at which Redis wouldn't stop a script halfway. The script or
    /// transaction around it is undone, so that no item is popped without being pushed (rule W15, pinned entries).
    Limit(String),
    /// Nothing was executed, and the client's node may retry, or choose another way.
    Declined(Declined),
    /// Nothing was executed, so the client may repeat the request. The text gives the reason and the remedy.
    NotExecuted(Obstacle, Cow<'static, str>),
    /// The request may have been executed, also in part. No client library retries it (rule F1, repeated commands).
    OutcomeUnknown(Cow<'static, str>),
}

/// Why a request was not executed. Clients tell the obstacles apart by [their prefixes](Obstacle::prefix).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[cfg_attr(test, derive(strum::EnumIter))]
#[strum(serialize_all = "UPPERCASE")]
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

/// Why a primary has declined a request. The numbers are sent between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
pub enum Declined {
    /// A script has used a key of another partition, and was rolled back.
    NeedsOtherPartitions = 1,
    /// The request exceeds the limits for atomic work.
    TooLarge = 2,
    /// Another command has locked one of the request's keys, or waits for that lock (rule X1, locks).
    Conflict = 3,
    /// The partition is being handed over, has no primary, or is short of memory (rule X9, handovers).
    NotNow = 4,
    /// The primary doesn't know the attempt any more (rule X8, leases).
    LeaseExpired = 5,
    /// The attempt that the request belongs to has already failed.
    Aborted = 6,
    /// The key's row must be loaded from the database first (rule G1, where rows are loaded).
    NeedsLoad = 7,
}

const OUTCOME_UNKNOWN: &str = "OUTCOMEUNKNOWN";
const LIMIT: &str = "LIMIT";
const DECLINED: &str = "DECLINED";

impl Declined {
    /// Returns the error that a client gets if its node can't retry the request.
    pub(super) fn for_client(self) -> Error {
        match self {
            Self::TooLarge => Error::Command(
                "ERR this command was skipped, because earlier commands in its transaction read or rewrote too much \
                 data; send it separately"
                    .into(),
            ),
            Self::NeedsLoad => Error::Command(
                "NOTLOADED the row is not in the cache; load it first with GET or MGET, outside of MULTI and scripts"
                    .into(),
            ),
            _ => Error::NotExecuted(
                Obstacle::Unavailable,
                "the keys are in use or moving to another node; try again".into(),
            ),
        }
    }
}

impl Obstacle {
    /// Returns the first word of the error's text.
    pub fn prefix(self) -> &'static str {
        self.into()
    }
}

impl Error {
    /// Returns the text that a client gets.
    pub fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Command(text) | Self::Limit(text) => text.into(),
            Self::Declined(reason) => reason.for_client().to_string().into(),
            Self::NotExecuted(obstacle, reason) => format!("{} not executed: {reason}", obstacle.prefix()).into(),
            Self::OutcomeUnknown(reason) => format!("{OUTCOME_UNKNOWN} {reason}").into(),
        }
    }

    /// Returns the approximate length of the text.
    pub(super) fn size_hint(&self) -> usize {
        match self {
            Self::Command(text) | Self::Limit(text) => text.len(),
            Self::Declined(_) => DECLINED.len() + 2,
            Self::NotExecuted(_, reason) | Self::OutcomeUnknown(reason) => reason.len() + 28,
        }
    }

    /// Returns the type and the content of the line for another node. No command replies with a bulk error, so `!`
    /// marks the errors that have an outcome.
    pub(super) fn for_peer(&self) -> (u8, Cow<'_, str>) {
        match self {
            Self::Command(text) => (b'-', text.into()),
            Self::Limit(text) => (b'!', format!("{LIMIT} {text}").into()),
            Self::Declined(reason) => (b'!', format!("{DECLINED} {}", *reason as u8).into()),
            Self::NotExecuted(obstacle, reason) => (b'!', format!("{} {reason}", obstacle.prefix()).into()),
            Self::OutcomeUnknown(_) => (b'!', self.text()),
        }
    }

    /// Decodes a line of the type `!` from [`Error::for_peer`].
    pub(super) fn from_peer(line: &str) -> Option<Self> {
        let (tag, reason) = line.split_once(' ')?;
        match tag {
            LIMIT => Some(Self::Limit(reason.to_owned())),
            DECLINED => Declined::from_repr(reason.parse().ok()?).map(Self::Declined),
            OUTCOME_UNKNOWN => Some(Self::OutcomeUnknown(reason.to_owned().into())),
            _ => Some(Self::NotExecuted(tag.parse().ok()?, reason.to_owned().into())),
        }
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
    use strum::IntoEnumIterator;

    use super::{super::Reply, *};

    #[test]
    fn an_outcome_survives_the_way_through_another_node_and_no_text_imitates_one() {
        let refusals = Obstacle::iter().map(|obstacle| Reply::not_executed(obstacle, "try again"));
        for typed in refusals.chain([Reply::outcome_unknown("read first")]) {
            let imitation = Reply::error(typed.error_text().unwrap());
            let [typed, imitation] = [typed, imitation].map(|reply| Reply::from_resp3(&reply.to_resp3()).unwrap());
            assert_eq!(typed.error_text(), imitation.error_text());
            assert!(typed.promises_no_effect() != typed.is_outcome_unknown(), "{typed:?}");
            assert!(typed.after_writes().is_outcome_unknown());
            assert!(!imitation.promises_no_effect() && !imitation.is_outcome_unknown(), "{imitation:?}");
            assert_eq!(imitation.clone().after_writes(), imitation);
        }
        for typed in [Reply::limit("OOM no room"), Declined::Conflict.reply(), Declined::NeedsLoad.reply()] {
            assert_eq!(Reply::from_resp3(&typed.to_resp3()).unwrap(), typed);
            assert_ne!(Reply::error(typed.error_text().unwrap()), typed);
        }
    }
}

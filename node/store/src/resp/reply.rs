//! The reply to a command, independent of the protocol version that the client uses.

use std::borrow::Cow;

use bytes::Bytes;

use super::{
    error::{Declined, Error, Obstacle},
    listing::{Listing, Shape},
};
use crate::compression::Compressed;

/// The error for a compressed value that can't be expanded. Only a faulty node could have sent such a value.
pub(crate) const DAMAGED_VALUE: &str = "ERR the stored value is damaged; delete the key";

/// A reply. Types that only RESP3 has are written as the nearest RESP2 type to older clients.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// `+OK` and the like.
    Simple(&'static str),
    /// As `Simple`, with a text that isn't constant. CR and LF become spaces.
    Status(String),
    /// `-PREFIX text`; CR and LF become spaces.
    Error(Error),
    /// `:n`.
    Integer(i64),
    /// A bulk string, such as a value.
    Bulk(Bytes),
    /// A bulk string that is expanded only when it is written, so that a reply takes little memory until the client
    /// reads it. Code that inspects a stored value in a reply calls [`Reply::expanded`] first.
    Compressed(Box<Compressed>),
    /// Human-readable text, such as `INFO`: `=` with the format `txt` in RESP3, a bulk string in RESP2.
    Verbatim(String),
    /// No value: `$-1` in RESP2, `_` in RESP3.
    Nil,
    /// `*-1` in RESP2, `_` in RESP3.
    NilArray,
    /// A floating-point number: `,` in RESP3, a bulk string in RESP2.
    Double(f64),
    /// `#t` in RESP3, `:1` in RESP2.
    Boolean(bool),
    /// `*`, with any replies as items.
    Array(Vec<Reply>),
    /// Data that no command waits for, such as a pub/sub message: `>` in RESP3, an array in RESP2. Never sent between
    /// nodes.
    Push(Vec<Reply>),
    /// The length of an array. The next replies are its items.
    ArrayHeader(usize),
    /// More items of an array whose length and first items were written before.
    NextItems(Vec<Reply>),
    /// An unordered collection: `~` in RESP3, an array in RESP2.
    Set(Vec<Reply>),
    /// Key-value pairs: `%` in RESP3, a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A list of pairs, such as members with their scores: an array of arrays in RESP3, a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// Elements of a collection: clients see an array, set, map or pairs.
    Listing(Box<Listing>),
}

impl Declined {
    pub const fn reply(self) -> Reply {
        Reply::Error(Error::Declined(self))
    }
}

impl Reply {
    /// The reply of most writes.
    pub const OK: Self = Self::Simple("OK");

    /// A bulk string with this text.
    pub fn text(text: &str) -> Self {
        Self::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// An error of a command. `text` starts with a prefix by which clients tell errors apart, such as `ERR`.
    pub fn error(text: impl Into<String>) -> Self {
        Self::Error(Error::Command(text.into()))
    }

    /// An [`Error::Limit`].
    pub fn limit(text: impl Into<String>) -> Self {
        Self::Error(Error::Limit(text.into()))
    }

    /// An error that guarantees that nothing was executed. `reason` also names the remedy.
    pub fn not_executed(obstacle: Obstacle, reason: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(Error::NotExecuted(obstacle, reason.into()))
    }

    /// The error of a request that may have been executed.
    pub fn outcome_unknown(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(Error::OutcomeUnknown(reason.into()))
    }

    /// Whether the command failed.
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// The text that a client gets, if this is an error.
    #[inline]
    pub fn error_text(&self) -> Option<Cow<'_, str>> {
        if let Self::Error(error) = self { Some(error.text()) } else { None }
    }

    /// Returns the text of an error of the command itself.
    #[inline]
    pub fn command_error(&self) -> Option<&str> {
        if let Self::Error(Error::Command(text)) = self { Some(text) } else { None }
    }

    /// Returns why a primary has declined the request.
    #[inline]
    pub fn declined(&self) -> Option<Declined> {
        if let Self::Error(Error::Declined(reason)) = self { Some(*reason) } else { None }
    }

    /// Whether a read has missed a row that the client's node can load.
    #[inline]
    pub fn needs_load(&self) -> bool {
        self.declined() == Some(Declined::NeedsLoad)
    }

    /// Turns [`Declined::NeedsLoad`] into an ordinary error, for a step of a transaction, script or task. No row is
    /// loaded there.
    #[must_use]
    pub fn without_loading(self) -> Self {
        if self.needs_load() { Self::Error(Declined::NeedsLoad.for_client()) } else { self }
    }

    /// Whether this is an error with this prefix. For tests: the node decides by an error's type.
    pub fn starts_with(&self, prefix: &str) -> bool {
        self.error_text().is_some_and(|text| text.starts_with(prefix))
    }

    /// Whether this is an [`Error::Limit`].
    pub fn exceeds_limit(&self) -> bool {
        matches!(self, Self::Error(Error::Limit(_)))
    }

    /// Whether this is an error that guarantees that nothing was executed.
    pub fn promises_no_effect(&self) -> bool {
        matches!(self, Self::Error(Error::NotExecuted(..)))
    }

    /// Whether this is an error that leaves open what was executed.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Error(Error::OutcomeUnknown(_)))
    }

    /// Adapts an error of a request whose other parts may write: an error that guarantees no effect becomes
    /// `OUTCOMEUNKNOWN`. Otherwise clients would retry the request.
    #[must_use]
    pub fn after_writes(self) -> Self {
        match self {
            Self::Error(Error::NotExecuted(obstacle, reason)) => Self::outcome_unknown(format!(
                "the command was executed in part; read before you retry ({} {reason})",
                obstacle.prefix()
            )),
            Self::Error(Error::Declined(reason)) => Self::Error(reason.for_client()).after_writes(),
            _ => self,
        }
    }

    /// How many replies are nested in this one, at any depth.
    pub fn item_count(&self) -> usize {
        match self {
            Self::Array(items) | Self::Set(items) | Self::NextItems(items) => {
                items.iter().map(|item| 1 + item.item_count()).sum()
            }
            Self::Map(pairs) | Self::Pairs(pairs) => {
                pairs.iter().map(|(first, second)| 2 + first.item_count() + second.item_count()).sum()
            }
            Self::Listing(listing) if matches!(listing.shape, Shape::Fields | Shape::Scores) => {
                2 * listing.elements.length()
            }
            Self::Listing(listing) => listing.elements.length(),
            _ => 0,
        }
    }

    /// Turns [`Reply::Compressed`] into [`Reply::Bulk`], and leaves any other reply as it is.
    #[must_use]
    pub fn expanded(self) -> Self {
        let Self::Compressed(value) = self else { return self };
        value.expand().map_or_else(|| Self::error(DAMAGED_VALUE), Self::Bulk)
    }

    /// For callers that pass an error on with `?`.
    pub fn into_result(self) -> Result<Self, Self> {
        if self.is_error() { Err(self) } else { Ok(self) }
    }
}

impl Listing {
    /// Converts the listing to an ordinary reply, for callers that inspect it.
    pub fn to_reply(&self) -> Reply {
        let bulk = |bytes: &[u8]| Reply::Bulk(Bytes::copy_from_slice(bytes));
        let mut items = Vec::new();
        let mut pairs = Vec::new();
        let mut elements = self.elements.clone();
        while elements.read_page(|element, _| match self.shape {
            Shape::Names | Shape::Members => items.push(bulk(element.name)),
            Shape::Values => items.push(bulk(element.data)),
            Shape::Fields => pairs.push((bulk(element.name), bulk(element.data))),
            Shape::Scores => pairs.push((bulk(element.name), Reply::Double(element.score()))),
        }) {}
        match self.shape {
            Shape::Names | Shape::Values => Reply::Array(items),
            Shape::Members => Reply::Set(items),
            Shape::Fields => Reply::Map(pairs),
            Shape::Scores => Reply::Pairs(pairs),
        }
    }
}

impl PartialEq for Listing {
    fn eq(&self, other: &Self) -> bool {
        self.to_reply() == other.to_reply()
    }
}

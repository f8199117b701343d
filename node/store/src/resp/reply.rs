//! The reply to a command, independent of the protocol version that the client uses.

use bytes::Bytes;

use super::listing::{Listing, Shape};

/// A reply. Types that only RESP3 has are written as the nearest RESP2 type to older clients.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// `+OK` and the like.
    Simple(&'static str),
    /// As `Simple`, with a text that isn't constant. CR and LF become spaces.
    Status(String),
    /// `-PREFIX text`; CR and LF become spaces.
    Error(String),
    /// `:n`.
    Integer(i64),
    /// A bulk string, such as a value.
    Bulk(Bytes),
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
    /// The command already wrote its reply to the connection's output, with a [`ReplyWriter`](super::ReplyWriter).
    Written,
    /// Key-value pairs: `%` in RESP3, a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// A list of pairs, such as members with their scores: an array of arrays in RESP3, a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// Elements of a collection: clients see an array, set, map or pairs.
    Listing(Box<Listing>),
    /// A request was not executed. The node that sent it may retry, or use another execution path.
    Declined(Declined),
}

/// Why a request was not executed. Unlike an error's text, no script or value can imitate it. The numbers are sent
/// between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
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

impl Declined {
    pub(super) fn from_number(number: i64) -> Option<Self> {
        use Declined::{Aborted, Conflict, LeaseExpired, NeedsLoad, NeedsOtherPartitions, NotNow, TooLarge};
        let all = [NeedsOtherPartitions, TooLarge, Conflict, NotNow, LeaseExpired, Aborted, NeedsLoad];
        all.into_iter().find(|reason| *reason as i64 == number)
    }

    /// Returns the error that a client gets if its node can't retry the request.
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::TooLarge => {
                "ERR this command was skipped, because earlier commands in its transaction read or rewrote too much \
                 data; send it separately"
            }
            Self::NeedsLoad => {
                "NOTLOADED the row is not in the cache; load it first with GET or MGET, outside of MULTI and scripts"
            }
            _ => "UNAVAILABLE not executed: the keys are in use or moving to another node; try again",
        }
    }
}

impl Reply {
    /// The reply of most writes.
    pub const OK: Self = Self::Simple("OK");

    /// A bulk string with this text.
    pub fn text(text: &str) -> Self {
        Self::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }

    /// An error. `text` starts with a prefix by which clients tell errors apart, such as `ERR`.
    pub fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    /// Whether the command failed.
    pub fn is_error(&self) -> bool {
        matches!(self, Self::Error(_) | Self::Declined(_))
    }

    /// The text that a client gets, if this is an error.
    #[inline]
    pub fn error_text(&self) -> Option<&str> {
        match self {
            Self::Error(text) => Some(text),
            Self::Declined(reason) => Some(reason.text()),
            _ => None,
        }
    }

    /// Whether a read has missed a row that the client's node can load.
    #[inline]
    pub fn needs_load(&self) -> bool {
        matches!(self, Self::Declined(Declined::NeedsLoad))
    }

    /// Turns [`Declined::NeedsLoad`] into an ordinary error, for a step of a transaction, script or task. No row is
    /// loaded there.
    #[must_use]
    pub fn without_loading(self) -> Self {
        if self.needs_load() { Self::error(Declined::NeedsLoad.text()) } else { self }
    }

    /// Whether this is an error with this prefix.
    pub fn starts_with(&self, prefix: &str) -> bool {
        matches!(self, Self::Error(text) if text.starts_with(prefix))
    }

    /// Whether this is a cluster error that guarantees that nothing was executed.
    pub fn promises_no_effect(&self) -> bool {
        const PREFIXES: [&str; 6] =
            ["LOADING ", "CLUSTERQUORUM ", "UNAVAILABLE ", "WRITEQUORUM ", "READQUORUM ", "OVERLOADED "];
        PREFIXES.iter().any(|prefix| self.starts_with(prefix))
    }

    /// Whether this is an error with the words "not executed" after its prefix, whatever that is.
    pub fn says_not_executed(&self) -> bool {
        self.error_text()
            .and_then(|text| text.split_once(' '))
            .is_some_and(|(_, rest)| rest.starts_with("not executed:"))
    }

    /// Adapts an error of a request whose other parts may write: an error that guarantees no effect becomes
    /// `OUTCOMEUNKNOWN`. Otherwise clients would retry the request.
    #[must_use]
    pub fn after_writes(self) -> Self {
        match self.error_text() {
            Some(text) if self.promises_no_effect() || self.says_not_executed() => {
                let cause = text.replacen(" not executed:", "", 1);
                Self::Error(format!("OUTCOMEUNKNOWN the command was executed in part; read before you retry ({cause})"))
            }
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
        while elements.read_page(|element| match self.shape {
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

//! The scope of a reply, which decides whether the reply may say "not executed" (rule C8, not executed).

use mizuya_store::resp::Reply;

/// Whether a reply answers a whole request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyScope {
    #[default]
    Request,
    /// An item of a reply that is written in parts, and has written nothing.
    Item,
    /// An item of the reply to an `EXEC` with writes. Client libraries raise an item's error as the error of the whole
    /// transaction, whose other commands may have been executed.
    Transaction,
}

impl ReplyScope {
    /// Returns the reply that the client may see in this scope.
    #[inline]
    pub(crate) fn restrict(self, reply: Reply) -> Reply {
        match self {
            Self::Request | Self::Item => reply,
            Self::Transaction => reply.after_writes(),
        }
    }
}

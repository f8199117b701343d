//! The reply with which a task ends (rule C8, not executed).

use mizuya_store::resp::Reply;

use super::router::{CommandResult, Router};

/// A reply that says "not executed" only if no step of its task has written. A task's future must return this type,
/// so no command can pass the error of one step on as the error of the whole request.
pub(super) struct FinalReply(Reply);

impl FinalReply {
    /// Checks a command's result against the writes of the `router` that it has used.
    pub(super) fn new(result: CommandResult, router: &Router) -> Self {
        let (Ok(reply) | Err(reply)) = result;
        Self(if router.has_written { reply.after_writes() } else { reply })
    }

    pub(super) fn into_reply(self) -> Reply {
        self.0
    }
}

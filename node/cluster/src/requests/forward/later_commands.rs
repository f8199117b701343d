//! Decides which reads may be retried when their reply is lost (rule F2, order of commands).
//!
//! A client may pipeline `GET k` and `SET k 2`. If the reply to the `GET` is lost, a retry would return 2. This holds
//! even if the `SET` has been answered, because a quorum read may be answered after it. Likewise, a retry could
//! return a newer value than a later read whose reply has arrived.

use hashbrown::HashMap;
use mizuya_store::{commands::Access, partition::Partition};

use crate::{protocol::origin::Sender, requests::Envelope};

/// Beyond this many commands, all are forgotten, and no read that was forwarded before them is retried.
const MAX_COMMANDS: usize = 16_384;

/// The last forward of each sender and partition that rules out retrying earlier ones: a write that was sent while
/// other forwards were unanswered, or a read that was answered while earlier replies may have been held.
#[derive(Default)]
pub(super) struct LaterCommands {
    last: HashMap<(Sender, Partition), u64>,
    /// The highest forward id when the table last overflowed. No forward up to this id is retried.
    forgotten: u64,
}

impl LaterCommands {
    /// Records a command that was forwarded with this id.
    pub(crate) fn add(&mut self, id: u64, sender: Sender, partition: Partition) {
        if self.last.len() >= MAX_COMMANDS {
            self.forgotten = self.last.drain().map(|(_, last)| last).fold(self.forgotten, u64::max);
        }
        let last = self.last.entry((sender, partition)).or_default();
        *last = id.max(*last);
    }

    /// Whether the forward with this id is safe to retry: it changes nothing, no later command rules it out, and it
    /// can't have crashed its primary.
    pub(super) fn may_repeat(&self, id: u64, request: &Envelope) -> bool {
        let is_before = |last: &u64| *last < id;
        (request.access() == Access::Read || mutant!("write_with_unknown_outcome_is_retried"))
            && (!request.is_costly() || mutant!("script_is_repeated_after_its_primary_died"))
            && id > self.forgotten
            && (self.last.get(&(request.origin.sender(), request.partition)).is_none_or(is_before)
                || mutant!("read_is_repeated_after_a_later_write"))
    }

    /// Forgets the commands that no longer matter, because all forwards before `oldest` are answered.
    pub(super) fn forget_before(&mut self, oldest: u64) {
        self.last.retain(|_, last| *last > oldest);
    }
}

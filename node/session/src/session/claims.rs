//! Makes a long command wait until a copy of it fits into the process, or refuses it (rule M7, room).

use mizuya_cluster::Shedding;
use mizuya_limits::{Claim, LARGE_BLOCK};
use mizuya_store::{
    mutant,
    resp::{Obstacle, Reply},
};

use super::{CloseState, Dispatch, Session, parsing::ParsedCommand, transactions::TransactionState};
use crate::backend::Batch;

impl Session {
    /// As [`Session::claim_copy`], if the connection's limits allow the next command of a group.
    #[inline]
    pub(super) fn admit_next(&mut self, batch: &Batch, parsed: &ParsedCommand) -> Result<Claim, Dispatch> {
        let may_start = self.may_start_command() && !batch.effects.exceeds_time_slice();
        let claim = if may_start { self.claim_copy(parsed.footprint()) } else { Err(Dispatch::MustWait) };
        if matches!(claim, Err(Dispatch::MustWait)) {
            // The rest of the group is parsed again later.
            self.parser.reset();
        }
        claim
    }

    /// Claims the memory for a copy of the next command. Without it, the command has to wait, or it was refused.
    #[inline]
    pub(super) fn claim_copy(&mut self, bytes: usize) -> Result<Claim, Dispatch> {
        let Some(claim) = self.port.memory.room.claim(bytes) else { return Err(self.wait_for_room(bytes)) };
        self.without_room = None;
        Ok(claim)
    }

    #[cold]
    fn wait_for_room(&mut self, bytes: usize) -> Dispatch {
        let now = self.now();
        if now < *self.without_room.get_or_insert(now) + Shedding::STALL || self.may_wait_for_eviction(bytes) {
            self.lacks_room = true;
            return Dispatch::MustWait;
        }
        self.without_room = None;
        self.transaction.refuse();
        self.answer(too_long_for_the_room());
        Dispatch::Accepted
    }

    /// Whether commands may wait for memory until they count as lasting, and the node evicts for them. A single value
    /// may, unless a peer's stream needs its memory, because the commands of all clients wait behind that.
    pub(crate) fn may_wait_for_eviction(&self, bytes: usize) -> bool {
        let yields = self.port.memory.room.has_waiting_stream() && !mutant!("long_command_blocks_a_stream");
        bytes <= self.port.backend.node().max_value() + LARGE_BLOCK && !yields
    }

    /// Answers a command that has not arrived completely, and closes the connection.
    pub(crate) fn refuse_input(&mut self) {
        self.transaction = TransactionState::default();
        self.answer(too_long_for_the_room());
        self.outbox.close(CloseState::Refused);
    }
}

fn too_long_for_the_room() -> Reply {
    let reason = "the command or transaction is too long for the free memory; try again later, or in several parts";
    Reply::not_executed(Obstacle::Overloaded, reason)
}

//! Tracks how far the slot's changes have been processed (rule R6, visible changes). No IO.
//!
//! Anyone may advance or recreate a slot while it is not read, and PostgreSQL keeps no record of that. So a position is
//! saved on a node before it is acknowledged: a slot that is ahead of all nodes has skipped changes.

use mizuya_wire::admin::StreamPosition;
use pgwire_replication::Lsn;

#[derive(Default)]
pub(crate) struct Position {
    processed: Option<StreamPosition>,
    /// The highest LSN of the same slot that a node has.
    saved: Option<Lsn>,
}

impl Position {
    pub(crate) fn start(&mut self, slot: &str, lsn: Lsn) {
        *self = Self { processed: Some(StreamPosition { slot: slot.to_owned(), lsn: lsn.as_u64() }), saved: None };
    }

    pub(crate) fn advance(&mut self, lsn: Lsn) {
        if let Some(processed) = &mut self.processed {
            processed.lsn = processed.lsn.max(lsn.as_u64());
        }
    }

    pub(crate) fn processed(&self) -> Option<StreamPosition> {
        self.processed.clone()
    }

    pub(crate) fn record_saved(&mut self, position: &StreamPosition) {
        if self.processed.as_ref().is_some_and(|now| now.slot == position.slot && now.lsn >= position.lsn) {
            self.saved = self.saved.max(Some(Lsn::from_u64(position.lsn)));
        }
    }

    /// Returns the LSN that may be acknowledged to PostgreSQL.
    pub(crate) fn saved(&self) -> Option<Lsn> {
        self.saved
    }

    /// Returns how far this process or an earlier one has read a slot, or `None` if neither it nor a node knows.
    pub(crate) fn recover(&self, slot: &str, of_nodes: &[StreamPosition]) -> Option<Lsn> {
        let known = of_nodes.iter().chain(&self.processed).filter(|position| position.slot == slot);
        known.map(|position| Lsn::from_u64(position.lsn)).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(slot: &str, lsn: u64) -> StreamPosition {
        StreamPosition { slot: slot.to_owned(), lsn }
    }

    #[test]
    fn only_a_position_of_the_same_slot_is_acknowledged_or_recovered() {
        let mut position = Position::default();
        let of_nodes = [at("old", 900), at("new", 20), at("new", 30)];
        assert_eq!([position.recover("new", &of_nodes), position.recover("other", &of_nodes)], [Some(Lsn(30)), None]);
        position.start("new", Lsn(30));
        position.advance(Lsn(50));
        position.advance(Lsn(10));
        position.record_saved(&at("old", 45));
        assert_eq!((position.saved(), position.recover("new", &of_nodes)), (None, Some(Lsn(50))));
        position.record_saved(&at("new", 50));
        position.record_saved(&at("new", 40));
        assert_eq!(position.saved(), Some(Lsn(50)));
    }
}

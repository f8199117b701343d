//! Copies that differ from their primary although they have confirmed the same change (rule W6, comparison of copies).

use std::sync::atomic::Ordering;

use mizuya_store::entries::{Cause, Op};

use super::*;
use crate::{effects::Level, protocol::origin::RequestId, replica::COMPARE_EVERY, topology::LiveSettings};

impl Net {
    /// Removes an entry from one node's memory, bypassing replication.
    fn damage(&self, number: usize, partition: Partition) {
        let mut copy = self.nodes[number].0.shared.partitions.lock(partition);
        let version = copy.last();
        let map = Bytes::from_static(b"map");
        let keys = copy.store.len();
        copy.store.apply(&Op::Remove { map, key: Bytes::from_static(b"key"), cause: Cause::Deleted }, version);
        assert_eq!(copy.store.len(), keys - 1);
    }

    fn entries(&self, number: usize, partition: Partition) -> usize {
        self.nodes[number].0.shared.partitions.lock(partition).store.len()
    }

    fn diverged(&self, number: usize) -> u64 {
        self.nodes[number].0.shared.counters.diverged_copies.load(Ordering::Relaxed)
    }

    /// Advances time and returns the logged errors.
    fn errors_within(&mut self, time: Duration) -> Vec<String> {
        let end = self.clock.now + time;
        let mut errors = Vec::new();
        while self.clock.now < end {
            let notices = self.step().notices;
            errors.extend(notices.into_iter().filter(|n| n.level == Level::Error).map(|notice| notice.text));
        }
        errors
    }

    fn is_whole(&self) -> bool {
        self.nodes.iter().all(|(node, ..)| node.reports().status(self.clock).partitions_under_replicated == 0)
    }
}

#[test]
fn a_copy_that_differs_is_found_in_the_background_reported_once_and_rebuilt() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    assert_eq!(net.errors_within(COMPARE_EVERY * 2), Vec::<String>::new());
    net.damage(1, partition);
    let told = net.errors_within(COMPARE_EVERY * 3);
    assert!(matches!(&told[..], [text] if text.contains("differs from its primary a")), "{told:?}");
    assert_eq!((net.diverged(0), net.diverged(1), net.entries(1, partition)), (0, 1, 1));
    assert!(net.is_whole());
}

#[test]
fn what_differs_on_the_primary_is_what_holds() {
    let mut net = Net::new(3, MemberQuorum::Auto);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.damage(0, partition);
    assert_eq!(net.errors_within(COMPARE_EVERY * 2).len(), 1);
    assert_eq!((net.diverged(1), net.entries(1, partition)), (1, 0));
}

#[test]
fn a_read_that_asks_its_copies_finds_one_that_differs_and_repairs_it() {
    let live = LiveSettings { factor: 3, read_quorum: 2, write_quorum: 2, ..LiveSettings::default() };
    let mut net = Net::with(3, live);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.damage(1, partition);
    let found = Reply::Bulk(Bytes::from_static(b"value"));
    assert_eq!(net.call(0, partition, &["GET", "key"]), found);
    net.errors_within(Duration::from_secs(3));
    assert_eq!((net.diverged(1), net.entries(1, partition)), (1, 1));
    assert!(net.is_whole());
    assert_eq!(net.call(0, partition, &["GET", "key"]), found);
}

#[test]
fn a_copy_that_differs_does_not_count_for_a_read() {
    let live = LiveSettings { read_quorum: 2, ..LiveSettings::default() };
    let mut net = Net::with(3, live);
    let partition = net.held_by(0, 1);
    assert_eq!(net.set(0, partition), Reply::OK);
    net.damage(1, partition);
    let args = [Bytes::from_static(b"GET"), Bytes::from_static(b"key")];
    let request_id = RequestId { connection: 1, request: 7, part: 0 };
    let mut effects = Effects::default();
    assert_eq!(net.nodes[0].0.requests().submit(request_id, partition, &args, net.clock, 1, &mut effects), None);
    while net.carry(&mut effects) > 0 {}
    // The replica has answered, and reported that it has diverged.
    assert_eq!((net.diverged(1), &effects.replies[..]), (1, &[][..]));
    while effects.replies.is_empty() {
        effects = net.step();
    }
    assert_eq!(effects.replies, [(request_id, Reply::Bulk(Bytes::from_static(b"value")))]);
    assert_eq!((net.diverged(1), net.entries(1, partition)), (1, 1));
}

//! Snapshots and the stored topology. The server does the file IO.

use std::sync::{Arc, atomic::Ordering};

use mizuya_store::clock::Clock;

use crate::{
    Node,
    control::snapshot_load::SnapshotLoad,
    effects::Effects,
    protocol::snapshot::{Header, Section},
    replica::SnapshotCursor,
    topology::Topology,
};

/// A view of a [`Node`], returned by [`Node::volume`].
#[derive(Clone, Copy)]
pub struct VolumeApi<'a> {
    pub(crate) node: &'a Node,
}

impl<'a> VolumeApi<'a> {
    /// Begins to restore the state from the volume. Call this before anything else. The node may run meanwhile: it
    /// tells its peers to wait, and joins after [`SnapshotLoad::finish`].
    pub fn load(self, clock: Clock) -> SnapshotLoad<'a> {
        self.node.control.lock().volume.is_loading = true;
        SnapshotLoad::new(&self.node.control, &self.node.shared, clock.now)
    }

    /// Whether a load has begun and not finished.
    pub fn is_loading(self) -> bool {
        self.node.control.lock().volume.is_loading
    }

    /// Reports that a topology is on disk. Returns false if the volume has been declared failed meanwhile. Then the
    /// file is out of date, and the server has to find out when the volume works again.
    pub fn topology_written(self, number: u64, clock: Clock, effects: &mut Effects) -> bool {
        self.node.control.lock().topology_written(number, &mut self.node.call(clock, 0, effects))
    }

    /// Reports that topologies can't be written. The member runs as if it had no volume until
    /// [`Self::write_recovered`].
    pub fn write_failed(self, why: &str, clock: Clock, effects: &mut Effects) {
        self.node.control.lock().volume_failed(why, &mut self.node.call(clock, 0, effects));
    }

    /// Reports that the volume can be written again.
    pub fn write_recovered(self, clock: Clock, effects: &mut Effects) {
        self.node.control.lock().volume_returned(&mut self.node.call(clock, 0, effects));
    }

    /// Whether the newest topology that this member has accepted is on the volume.
    pub fn topology_is_stored(self) -> bool {
        let control = self.node.control.lock();
        control.volume.works && !control.volume.is_behind()
    }

    /// Reports an unusable file that an earlier generation left on the volume.
    pub fn report_unreadable(self, what: String) {
        self.node.control.lock().volume.unreadable = Some(what);
    }

    /// Reports that a new snapshot is on the volume.
    pub fn snapshot_written(self) {
        self.node.shared.counters.snapshot_stored.store(true, Ordering::Relaxed);
        let mut control = self.node.control.lock();
        control.volume.snapshot_failed = None;
        control.volume.unreadable = None;
    }

    /// Reports that a snapshot could not be written or erased. Returns true for the first failure in a row.
    pub fn snapshot_failed(self, why: String) -> bool {
        self.node.control.lock().volume.snapshot_failed.replace(why).is_none()
    }

    /// Reports that the volume has no usable snapshot.
    pub fn snapshot_erased(self) {
        self.node.shared.counters.snapshot_stored.store(false, Ordering::Relaxed);
        self.node.control.lock().volume.snapshot_failed = None;
    }

    /// Ends this member's role in every partition, so that its last snapshot is final (rule S1, restored snapshots).
    pub fn retire(self, effects: &mut Effects) {
        let due = self.node.control.lock().retire(&self.node.shared);
        self.node.shared.outboxes.reply_all(due, effects);
    }

    /// Returns a topology with which the server must keep the snapshot on the volume, because partitions of that have
    /// started empty (rule U8, reported losses). Call this after each [`Self::snapshot_header`] too, because the new
    /// snapshot may otherwise replace it before [`Effects::has_unserved`] is handled.
    pub fn take_unserved(self) -> Option<Arc<Topology>> {
        self.node.control.lock().volume.unserved.take()
    }

    /// Begins a snapshot. Returns `None` if no snapshot may be written now.
    pub fn snapshot_header(self, clock: Clock) -> Option<Header> {
        let loading = self.node.shared.partitions.iter().filter(|copy| copy.loaded().is_some()).count();
        self.node.control.lock().snapshot_header(loading, &self.node.shared, clock)
    }

    /// Returns the next sections of a snapshot, with about `max_bytes` of entries. Panics if the cursor is at its end.
    pub fn snapshot_page(self, cursor: &mut SnapshotCursor, max_bytes: usize) -> Vec<Section> {
        cursor.read(&self.node.shared.partitions.lock(cursor.partition()), max_bytes)
    }

    /// Whether this member has left permanently, so that the contents of its volume are obsolete.
    pub fn has_departed(self) -> bool {
        self.node.control.lock().has_departed(&self.node.shared)
    }

    /// Returns the number of partitions restored from the volume since the process started, lossy ones included.
    pub fn restored_partitions(self) -> u64 {
        self.node.shared.counters.restored_partitions.load(Ordering::Relaxed)
    }
}

//! One simulated disk per host. Finished writes outlive the process; unfinished writes are lost.

use std::sync::Arc;

use bytes::BytesMut;
use mizuya_cluster::{Persist, replica::SnapshotCursor, topology::Topology};
use mizuya_settings::Restore;

use super::network::HOSTS;

#[derive(Clone, Default)]
pub(crate) struct Disk {
    pub(crate) topology: Option<Arc<Topology>>,
    pub(crate) snapshot: Option<Vec<u8>>,
    /// Nothing can be written. Files can be removed.
    pub(crate) is_full: bool,
    /// A node that starts keeps loading until its scenario lets it finish.
    pub(crate) is_slow: bool,
}

#[derive(Default)]
pub(crate) struct Disks {
    /// Which snapshots nodes may restore, or `None` if this cluster has no volumes.
    pub(crate) restore: Option<Restore>,
    /// A host that has no volume, although the others have.
    pub(crate) without_volume: Option<usize>,
    pub(crate) hosts: [Disk; HOSTS],
    pub(crate) writes: u64,
    /// The number of the write at which all hosts lose power, and whether that write still reaches the disk.
    pub(crate) power_cut: Option<(u64, bool)>,
    /// Longest time that a write takes, in milliseconds.
    pub(crate) max_write_time: u64,
}

impl Disks {
    pub(crate) fn restore_on(&self, host: usize) -> Option<Restore> {
        self.restore.filter(|_| self.without_volume != Some(host))
    }

    /// Writes, unless the power fails before that. Returns whether the power stays on.
    pub(crate) fn write(&mut self, write: impl FnOnce(&mut Self)) -> bool {
        self.writes += 1;
        let cut = self.power_cut.filter(|(at, _)| *at == self.writes);
        if cut.is_none_or(|(_, reaches_disk)| reaches_disk) {
            write(self);
        }
        cut.is_none()
    }
}

pub(crate) enum PendingWrite {
    Topology(Persist),
    Snapshot(Box<SnapshotWrite>),
}

/// A snapshot that is being written, one page of a partition at a time.
pub(crate) struct SnapshotWrite {
    pub(crate) bytes: BytesMut,
    pub(crate) cursor: SnapshotCursor,
    /// The process ends when the snapshot is written.
    pub(crate) then_exit: bool,
}

//! The queue of writes to the volume. The threads of `volume` consume it, so that no other thread blocks on the disk.

use std::sync::{
    atomic::{AtomicBool, Ordering},
    mpsc::{Receiver, Sender, channel},
};

use mizuya_cluster::Persist;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The sending side, which the engine owns. When the engine is dropped, the threads end.
pub struct VolumeQueue {
    topologies: Sender<Persist>,
    snapshots: Sender<SnapshotJob>,
    stats: Mutex<VolumeStats>,
    is_stopping: AtomicBool,
}

/// Counters for the metrics and the status.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeStats {
    /// Snapshots written since the start.
    pub snapshots: u64,
    /// Snapshots that could not be written.
    pub failures: u64,
    /// Size of the last snapshot.
    pub last_bytes: u64,
    /// When the last snapshot was begun, in Unix time.
    pub last_unix_ms: u64,
    /// Whether the volume had no snapshot at the start, or an encrypted one.
    pub was_encrypted: bool,
}

/// A job for the thread that writes snapshots.
pub(crate) enum SnapshotJob {
    /// Write a snapshot now, while the node serves.
    Write,
    /// Write the final snapshot and confirm it. The node has stopped serving.
    WriteFinal(oneshot::Sender<()>),
    /// Remove the snapshot (rule S2, writes to the volume).
    Erase,
    /// Keep the snapshot that was loaded and not served, which the next one would replace.
    KeepUnserved,
}

/// The receiving side, for the threads of `volume`.
pub struct VolumeInbox {
    pub(crate) topologies: Receiver<Persist>,
    pub(crate) snapshots: Receiver<SnapshotJob>,
}

impl VolumeQueue {
    pub fn new() -> (Self, VolumeInbox) {
        let (topologies, topology_inbox) = channel();
        let (snapshots, snapshot_inbox) = channel();
        let queue = Self { topologies, snapshots, stats: Mutex::default(), is_stopping: AtomicBool::new(false) };
        (queue, VolumeInbox { topologies: topology_inbox, snapshots: snapshot_inbox })
    }

    // Sending fails only when a thread has ended after an error, which it has reported.
    pub(super) fn write_topology(&self, topology: Persist) {
        let _ = self.topologies.send(topology);
    }

    pub(super) fn erase_snapshot(&self) {
        let _ = self.snapshots.send(SnapshotJob::Erase);
    }

    pub(super) fn keep_unserved(&self) {
        let _ = self.snapshots.send(SnapshotJob::KeepUnserved);
    }

    /// Whether the final snapshot is waiting. A periodic one must then give way, or the grace period would have to
    /// cover both.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Writes the last snapshot of a node that no longer serves, and waits for it.
    pub async fn write_final_snapshot(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        let (done, written) = oneshot::channel();
        let _ = self.snapshots.send(SnapshotJob::WriteFinal(done));
        let _ = written.await;
    }

    /// Counters for the metrics.
    pub fn stats(&self) -> VolumeStats {
        *self.stats.lock()
    }

    pub(crate) fn count_snapshot(&self, bytes: u64, began_unix_ms: u64) {
        let mut stats = self.stats.lock();
        stats.snapshots += 1;
        stats.last_bytes = bytes;
        stats.last_unix_ms = began_unix_ms;
    }

    pub(crate) fn set_encrypted(&self, was_encrypted: bool) {
        self.stats.lock().was_encrypted = was_encrypted;
    }

    pub(crate) fn count_failure(&self) {
        self.stats.lock().failures += 1;
    }
}

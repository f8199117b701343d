//! Reads back the snapshot of an earlier generation, before the node joins its cluster.

use std::sync::atomic::Ordering;

use mizuya_store::entries::Op;
use parking_lot::Mutex;

use super::Control;
use crate::{
    call::Shared,
    effects::{Effects, Level},
    replica::{Recovered, Replica},
    snapshot::{Header, Section},
    topology::Topology,
    topology::saved_state::{SavedPartition, SnapshotIndex},
};

/// Takes the sections of a snapshot that was found to be whole.
pub struct Recovery<'a> {
    control: &'a Mutex<Control>,
    shared: &'a Shared,
    index: SnapshotIndex,
    open: Option<OpenPartition>,
}

/// The partition whose entries come next.
struct OpenPartition {
    saved: SavedPartition,
    exact: bool,
    /// How many came.
    entries: u64,
}

impl<'a> Recovery<'a> {
    pub(crate) fn new(control: &'a Mutex<Control>, shared: &'a Shared) -> Self {
        Self { control, shared, index: SnapshotIndex::default(), open: None }
    }

    /// Why a snapshot is not this member's.
    pub fn refuses(&self, header: &Header) -> Option<String> {
        let config = &self.shared.config;
        if header.name != config.identity.name {
            return Some(format!("it belongs to {}, and this node is {}", header.name, config.identity.name));
        }
        (header.partitions != config.partitions)
            .then(|| format!("it has {} partitions, and the settings say {}", header.partitions, config.partitions))
    }

    /// Sections come in the order of the file.
    pub fn take(&mut self, section: Section) {
        let partitions = &self.shared.partitions;
        match section {
            Section::Header(header) => self.index.cluster = header.cluster,
            Section::Partition { partition, last, final_of, exact } => {
                self.open =
                    Some(OpenPartition { saved: SavedPartition { partition, last, final_of }, exact, entries: 0 });
            }
            Section::Entries(records) => {
                let Some(open) = &mut self.open else { return };
                // A removal stands for an entry that was left out.
                open.entries += records.iter().filter(|record| !matches!(record.op, Op::Remove { .. })).count() as u64;
                partitions.change(open.saved.partition, |replica| replica.recover_entries(&records));
            }
            Section::PartitionEnd { entries } => {
                let Some(OpenPartition { saved, exact, entries: came }) = self.open.take() else { return };
                let recovered =
                    Recovered { last: saved.last, final_of: saved.final_of, exact: exact && came == entries };
                partitions.lock(saved.partition).finish_recovery(recovered);
                if partitions.over_budget() {
                    partitions.change(saved.partition, Replica::drop_recovered);
                } else {
                    self.index.partitions.push(saved);
                }
            }
            Section::End { .. } => {}
        }
    }

    /// The snapshot ends here. `topology`: the highest one that is on the volume.
    pub fn finish(mut self, topology: Option<Topology>, effects: &mut Effects) {
        if let Some(OpenPartition { saved, .. }) = self.open.take() {
            // The disk failed while the partition was read.
            self.shared.partitions.change(saved.partition, |replica| {
                replica.finish_recovery(Recovered { last: saved.last, final_of: None, exact: false });
                replica.drop_recovered();
            });
        }
        let count = self.index.partitions.len();
        if count > 0 {
            effects.log(Level::Info, format!("{count} partitions were read from the snapshot of an earlier run"));
        }
        self.shared.counters.snapshot_stored.store(count > 0, Ordering::Relaxed);
        let topology = topology.filter(|topology| topology.partition_count() == self.shared.config.partitions);
        self.control.lock().volume.recover(topology, self.index);
    }
}

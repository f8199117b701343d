//! Reads back the snapshot of an earlier generation, before the node joins its cluster.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mizuya_store::entries::{Cause, Database, Groups, Op, Record, mix};
use mizuya_wire::settings::Restore;
use parking_lot::Mutex;

use super::Control;
use crate::{
    budget::load_plan::{Candidate, LoadPlan},
    call::Shared,
    effects::{Effects, Level},
    replica::Recovered,
    snapshot::{Header, Section},
    topology::Topology,
    topology::saved_state::{SavedPartition, SnapshotIndex},
};

/// Loads a snapshot in two passes. [`Recovery::measure`] gets every section, and once the file is known to be intact,
/// [`Recovery::take`] gets every section again.
pub struct Recovery<'a> {
    control: &'a Mutex<Control>,
    shared: &'a Shared,
    index: SnapshotIndex,
    open: Option<OpenPartition>,
    groups: Arc<Groups>,
    /// `None` in the second pass if everything fits.
    plan: Option<LoadPlan>,
    /// Whether entries were skipped for lack of memory.
    is_partial: bool,
}

/// The partition that is being read.
struct OpenPartition {
    saved: SavedPartition,
    exact: bool,
    /// Number of entries read so far.
    entries: u64,
}

impl<'a> Recovery<'a> {
    pub(crate) fn new(control: &'a Mutex<Control>, shared: &'a Shared) -> Self {
        Self {
            control,
            shared,
            index: SnapshotIndex::default(),
            open: None,
            groups: shared.partitions.protection.quotas().groups(),
            plan: Some(LoadPlan::new(shared.partitions.budget())),
            is_partial: false,
        }
    }

    /// Returns why a snapshot does not belong to this member, or `None` if it can be loaded.
    pub fn check_header(&self, header: &Header) -> Option<String> {
        let config = &self.shared.config;
        if header.name != config.identity.name {
            return Some(format!("it belongs to {}, and this node is {}", header.name, config.identity.name));
        }
        (header.partitions != config.partitions)
            .then(|| format!("it has {} partitions, but {} are configured", header.partitions, config.partitions))
    }

    /// Adds up the memory that the entries need.
    pub fn measure(&mut self, section: &Section) {
        let Section::Entries(records) = section else { return };
        for record in records {
            let candidate = self.candidate(record);
            if let Some(plan) = &mut self.plan {
                plan.count(&candidate);
            }
        }
    }

    fn candidate(&self, record: &Record) -> Candidate {
        // All copies of an entry have the same version, so members tend to choose the same entries.
        let draw =
            if continues_collection(record) { 0 } else { mix(record.version.sequence ^ mix(record.version.epoch.0)) };
        let priority = record.load_priority(&self.groups);
        Candidate { priority, bytes: record.loaded_bytes(), draw }
    }

    /// Whether a record is a loaded row that must be skipped: a lossy restore may undo an invalidation that the change
    /// stream will not repeat (rule G9, fresh or loaded). This applies to every snapshot, because whether a snapshot is
    /// lossy is decided only after loading.
    fn may_be_outdated_row(&self, record: &Record) -> bool {
        let partitions = &self.shared.partitions;
        let is_row = |(map, key): (&Bytes, &Bytes)| {
            (*map == partitions.default_map || map == Database::default().refills())
                && partitions.protection.rules().loads().contains(key)
        };
        self.shared.config.restore == Some(Restore::Lossy) && record.op.entry().is_some_and(is_row)
    }

    /// Loads an entry if the plan admits it.
    fn load(&mut self, record: Record) {
        let partitions = &self.shared.partitions;
        if self.may_be_outdated_row(&record) {
            self.open.iter_mut().for_each(|open| open.exact = false);
            return;
        }
        let candidate = self.plan.is_some().then(|| self.candidate(&record));
        let planned = self.plan.as_mut().zip(candidate);
        let is_admitted = planned.is_none_or(|(plan, candidate)| plan.admits(&candidate, partitions.bytes()));
        let Some(open) = &mut self.open else { return };
        self.is_partial |= !is_admitted;
        open.exact &= is_admitted || mutant!("partly_loaded_snapshot_counts_as_exact");
        let record = match record.op {
            _ if is_admitted => record,
            // Remove the partly loaded collection. The store then ignores its later pieces.
            Op::Edit { map, key, edit, .. } if edit.base.is_some() && !mutant!("half_a_collection_is_loaded") => {
                Record { version: record.version, op: Op::Remove { map, key, cause: Cause::Deleted } }
            }
            _ => return,
        };
        partitions.change(open.saved.partition, |replica| replica.recover_entries(&[record]));
        // Free removed collections here, because no tick runs yet.
        partitions.take_discarded(&mut Effects::default());
    }

    /// Loads one section. Sections must be passed in file order.
    pub fn take(&mut self, section: Section) {
        let partitions = &self.shared.partitions;
        match section {
            Section::Header(header) => {
                self.index.cluster = header.cluster;
                self.plan.take_if(|plan| plan.fits());
            }
            Section::Partition { partition, last, final_of, exact } => {
                self.open =
                    Some(OpenPartition { saved: SavedPartition { partition, last, final_of }, exact, entries: 0 });
            }
            Section::Entries(records) => {
                let Some(open) = &mut self.open else { return };
                // A removal is a placeholder for a skipped entry, so it doesn't count.
                open.entries += records.iter().filter(|record| !matches!(record.op, Op::Remove { .. })).count() as u64;
                for record in records {
                    self.load(record);
                }
            }
            Section::PartitionEnd { entries } => {
                let Some(OpenPartition { saved, exact, entries: came }) = self.open.take() else { return };
                let recovered =
                    Recovered { last: saved.last, final_of: saved.final_of, exact: exact && came == entries };
                partitions.lock(saved.partition).finish_recovery(recovered);
                self.index.partitions.push(saved);
            }
            Section::End { .. } => {}
        }
    }

    /// Completes the recovery. `topology` is the highest one on the volume.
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
            effects.log(Level::Info, format!("loaded {count} partitions from the snapshot"));
        }
        if self.is_partial {
            let loaded = self.shared.partitions.bytes() >> 20;
            let text = format!("the snapshot is larger than max_memory: {loaded} MiB were loaded, the rest is evicted");
            effects.log(Level::Warn, text);
        }
        self.shared.counters.snapshot_stored.store(count > 0, Ordering::Relaxed);
        let topology = topology.filter(|topology| topology.partition_count() == self.shared.config.partitions);
        self.control.lock().volume.recover(topology, self.index);
    }
}

/// Whether a record is a further piece of a large collection.
fn continues_collection(record: &Record) -> bool {
    matches!(&record.op, Op::Edit { edit, .. } if edit.base.is_some())
}

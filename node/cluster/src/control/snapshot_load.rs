//! Reads back the snapshot of an earlier generation, before the node joins its cluster.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use mizuya_settings::Restore;
use mizuya_store::{
    clock::Millis,
    entries::{Cause, Database, Groups, Op, Record, mix},
    partition::Partition,
};
use parking_lot::Mutex;

use super::Control;
use crate::{
    budget::load_plan::{Candidate, LoadPlan},
    call::Shared,
    effects::{Effects, Level},
    protocol::snapshot::{Coverage, Header, LONG_AGO, Section},
    replica::Loaded,
    topology::{Topology, saved_state::SnapshotIndex},
};

/// Loads a snapshot in two passes. [`SnapshotLoad::measure`] gets every section, and once the file is known to be
/// intact, [`SnapshotLoad::take`] gets every section again.
pub struct SnapshotLoad<'a> {
    control: &'a Mutex<Control>,
    shared: &'a Shared,
    index: SnapshotIndex,
    open: Option<OpenPartition>,
    groups: Arc<Groups>,
    /// `None` in the second pass if everything fits.
    plan: Option<LoadPlan>,
    /// Whether entries were skipped for lack of memory.
    is_partial: bool,
    /// When the file's deadlines were converted.
    now: Millis,
    /// Expired entries are loaded if everything fits. Otherwise members that start at different times would have
    /// different entries (rule U4, equal snapshots).
    expired_bytes: u64,
}

/// The partition that is being read.
struct OpenPartition {
    partition: Partition,
    loaded: Loaded,
    /// Number of entries read so far.
    entries: u64,
}

impl<'a> SnapshotLoad<'a> {
    pub(crate) fn new(control: &'a Mutex<Control>, shared: &'a Shared, now: Millis) -> Self {
        Self {
            control,
            shared,
            index: SnapshotIndex::default(),
            open: None,
            groups: shared.partitions.protection.quotas().groups(),
            plan: Some(LoadPlan::new(shared.partitions.budget())),
            is_partial: false,
            now,
            expired_bytes: 0,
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
            if self.has_expired(record) {
                self.expired_bytes += candidate.bytes;
            } else if let Some(plan) = &mut self.plan {
                plan.count(&candidate);
            }
        }
    }

    /// Returns the bytes of the measured entries that can't be skipped, mostly pinned ones. Call it before
    /// [`SnapshotLoad::take`], which loads them whatever the budget.
    pub fn required_bytes(&self) -> u64 {
        self.plan.as_ref().map_or(0, LoadPlan::required)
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

    fn has_expired(&self, record: &Record) -> bool {
        deadline(record).is_some_and(|deadline| deadline < self.now)
    }

    /// Whether `serveStale` would serve an entry although it is unknown how long ago the entry expired.
    fn may_be_too_stale(&self, record: &Record) -> bool {
        let is_served = |(map, key): (&Bytes, &Bytes)| {
            self.now < self.shared.partitions.protection.rules().stale_until(map, key, LONG_AGO)
        };
        deadline(record) == Some(LONG_AGO) && record.op.entry().is_some_and(is_served)
    }

    /// Loads an entry if the plan admits it.
    fn load(&mut self, mut record: Record) {
        let partitions = &self.shared.partitions;
        if self.may_be_outdated_row(&record)
            || self.may_be_too_stale(&record)
            || self.plan.is_some() && self.has_expired(&record)
        {
            self.open.iter_mut().for_each(|open| open.loaded.exact = false);
            return;
        }
        if let Some(Some(dictionary)) = record.op.dictionary_mut() {
            *dictionary = partitions.protection.compression.dictionaries().add(dictionary.clone());
        }
        let candidate = self.plan.is_some().then(|| self.candidate(&record));
        let planned = self.plan.as_mut().zip(candidate);
        let is_admitted = planned.is_none_or(|(plan, candidate)| plan.admits(&candidate, partitions.bytes()));
        let Some(open) = &mut self.open else { return };
        self.is_partial |= !is_admitted;
        open.loaded.exact &= is_admitted || mutant!("partly_loaded_snapshot_counts_as_exact");
        let record = match record.op {
            _ if is_admitted => record,
            // Remove the partly loaded collection. The store then ignores its later pieces.
            Op::Edit { map, key, edit, .. } if edit.base.is_some() && !mutant!("half_a_collection_is_loaded") => {
                Record { version: record.version, op: Op::Remove { map, key, cause: Cause::Deleted } }
            }
            _ => return,
        };
        partitions.change(open.partition, |copy| copy.load_entries(&[record]));
        // Free removed collections here, because no tick runs yet.
        partitions.take_discarded(&mut Effects::default());
    }

    /// Loads one section. Sections must be passed in file order.
    pub fn take(&mut self, section: Section) {
        let partitions = &self.shared.partitions;
        match section {
            Section::Header(header) => {
                self.index.cluster = header.cluster;
                self.plan.take_if(|plan| plan.fits(self.expired_bytes));
            }
            Section::Partition { partition, last, final_of } => {
                partitions.apply_rules(&mut partitions.lock(partition));
                self.open =
                    Some(OpenPartition { partition, loaded: Loaded { last, final_of, exact: true }, entries: 0 });
            }
            Section::Entries(records) => {
                let Some(open) = &mut self.open else { return };
                // A removal is a placeholder for a skipped entry, so it doesn't count.
                open.entries += records.iter().filter(|record| !matches!(record.op, Op::Remove { .. })).count() as u64;
                for record in records {
                    self.load(record);
                }
            }
            Section::PartitionEnd { coverage: Coverage::Partial, .. } => self.drop_open_partition(),
            Section::PartitionEnd { entries, coverage } => {
                let Some(OpenPartition { partition, loaded, entries: came }) = self.open.take() else { return };
                let mut copy = partitions.lock(partition);
                let exact = loaded.exact && coverage == Coverage::Exact && came == entries;
                copy.finish_load(Loaded { exact, ..loaded });
                self.index.partitions.extend(copy.saved());
            }
            Section::Dictionary(_) | Section::End { .. } => {}
        }
    }

    fn drop_open_partition(&mut self) {
        let Some(OpenPartition { partition, loaded, .. }) = self.open.take() else { return };
        self.shared.partitions.change(partition, |copy| {
            copy.finish_load(loaded);
            copy.drop_loaded();
        });
    }

    /// Completes the load. `topology` is the highest one on the volume.
    pub fn finish(mut self, topology: Option<Topology>, effects: &mut Effects) {
        // The disk may have failed while a partition was read.
        self.drop_open_partition();
        let count = self.index.partitions.len();
        if count > 0 {
            let keys: u64 = self.index.partitions.iter().map(|saved| saved.size.keys).sum();
            effects.log(Level::Info, format!("loaded {count} partitions from the snapshot, with {keys} keys"));
        }
        if self.is_partial {
            let loaded = self.shared.partitions.bytes() >> 20;
            let text = format!("the snapshot is larger than max_memory: {loaded} MiB were loaded, the rest is evicted");
            effects.log(Level::Warn, text);
        }
        self.shared.counters.snapshot_stored.store(count > 0, Ordering::Relaxed);
        let topology = topology.filter(|topology| topology.partition_count() == self.shared.config.partitions);
        self.control.lock().volume.load(topology, self.index);
    }
}

fn deadline(record: &Record) -> Option<Millis> {
    if let Op::Put { expires, .. } | Op::Edit { expires, .. } = &record.op { *expires } else { None }
}

/// Whether a record is a further piece of a large collection.
fn continues_collection(record: &Record) -> bool {
    matches!(&record.op, Op::Edit { edit, .. } if edit.base.is_some())
}

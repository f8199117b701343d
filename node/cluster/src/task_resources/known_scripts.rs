//! The scripts that this node's clients have used, by their SHA-1.
//!
//! This is only a local cache. Scripts are stored as entries of a hidden map, where every node finds them, because
//! behind a load balancer a client's next command may reach another node.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use mizuya_script::sha;
use mizuya_store::commands::{Args, command_table::Command};
use parking_lot::Mutex;

/// Beyond this many bytes, all scripts are forgotten.
const MAX_BYTES: usize = 8 << 20;
/// Accounted bytes per script, in addition to its source.
const OVERHEAD: usize = 200;
/// A node keeps this many scripts of `EVAL` in the hidden map, as Valkey does.
const MAX_STORED: usize = 500;
const PUBLISH: &[u8] = b"publish";

/// The partitions that one run of a script needed.
#[derive(Clone, Copy)]
pub(crate) enum Locality {
    OnePartition,
    SeveralPartitions,
}

#[derive(Debug)]
pub(crate) struct KnownScript {
    pub(crate) sha: Bytes,
    pub(crate) source: Bytes,
    /// The source contains the word `publish`, in any case.
    pub(crate) names_publish: bool,
    ran_in_one_partition: AtomicBool,
    needed_other_partitions: AtomicBool,
    /// Its last run in several partitions has computed for long (rule M6, slow lane).
    pub(crate) is_slow: AtomicBool,
}

impl KnownScript {
    /// Whether the script has run, and has only ever needed the partition of its `KEYS`. Later commands of a pipeline
    /// then need not wait for it.
    pub(crate) fn stays_in_its_partition(&self) -> bool {
        self.ran_in_one_partition.load(Ordering::Relaxed) && !self.needed_other_partitions.load(Ordering::Relaxed)
    }

    pub(crate) fn record_run(&self, locality: Locality) {
        let seen = match locality {
            Locality::OnePartition => &self.ran_in_one_partition,
            Locality::SeveralPartitions => &self.needed_other_partitions,
        };
        seen.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
pub(crate) struct KnownScripts(Mutex<ScriptTable>);

/// The scripts of `EVAL` that this node has stored in the hidden map: their names and bytes, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct StoredScripts(Mutex<VecDeque<(Bytes, usize)>>);

impl StoredScripts {
    /// Adds a script, and returns the names of the oldest ones that must go. Besides the new script, those that stay
    /// take at most `max_bytes`.
    pub(crate) fn add(&self, script: &KnownScript, max_bytes: usize) -> Vec<Bytes> {
        let mut stored = self.0.lock();
        let mut bytes = 0;
        let fits = |(_, size): &&(Bytes, usize)| {
            bytes += size;
            bytes <= max_bytes
        };
        let surplus = stored.len() - stored.iter().rev().take(MAX_STORED - 1).take_while(fits).count();
        stored.push_back((script.sha.clone(), script.source.len() + OVERHEAD));
        stored.drain(..surplus).map(|(sha, _)| sha).collect()
    }
}

#[derive(Debug, Default)]
struct ScriptTable {
    by_sha: BTreeMap<Bytes, Arc<KnownScript>>,
    bytes: usize,
}

impl KnownScripts {
    pub(crate) fn remember(&self, source: &[u8]) -> Arc<KnownScript> {
        let sha = Bytes::from(sha(source));
        let new = || {
            Arc::new(KnownScript {
                sha: sha.clone(),
                names_publish: source.windows(PUBLISH.len()).any(|word| word.eq_ignore_ascii_case(PUBLISH)),
                source: Bytes::copy_from_slice(source),
                ran_in_one_partition: false.into(),
                needed_other_partitions: false.into(),
                is_slow: false.into(),
            })
        };
        if source.len() > MAX_BYTES {
            return new();
        }
        let mut table = self.0.lock();
        if table.bytes > MAX_BYTES {
            *table = ScriptTable::default();
        }
        let ScriptTable { by_sha, bytes } = &mut *table;
        let added = || {
            *bytes += source.len() + OVERHEAD;
            new()
        };
        by_sha.entry(sha.clone()).or_insert_with(added).clone()
    }

    /// Looks up the script that `EVAL`, `EVALSHA` or their `_RO` variants call.
    pub(crate) fn called_by(&self, command: &Command, args: &Args<'_>) -> Option<Arc<KnownScript>> {
        let find = |sha: &[u8]| self.0.lock().by_sha.get(sha).cloned();
        if command.names_script() {
            find(args[1]).or_else(|| find(&args[1].to_ascii_lowercase()))
        } else {
            find(sha(args[1]).as_bytes())
        }
    }

    pub(crate) fn forget_all(&self) {
        *self.0.lock() = ScriptTable::default();
    }
}

//! Splits an `MGET` by partition. The keys of a long `MGET` are read in steps, with backpressure from the client.

use std::{collections::BTreeMap, iter};

use mizuya_store::{
    commands::{
        self, Args, Database, MAX_KEYS_AT_ONCE,
        command_table::{Command, CommandId},
    },
    partition::Partition,
    resp::Reply,
};

use super::loads::is_loadable;
use crate::backend::Backend;

/// Whether an `MGET` is long enough to be read in steps. Its values may be in memory twice, so it continues only after
/// the client has read the first ones.
pub(super) fn is_long_list(command: &Command, args: usize) -> bool {
    args > MAX_KEYS_AT_ONCE + 1 && command.id == CommandId::Mget
}

/// The parts of an `MGET`. Each field has one item per part.
pub(super) struct MgetParts<'a> {
    pub(super) partitions: Vec<Partition>,
    /// The arguments of the part's own `MGET`.
    pub(super) requests: Vec<Vec<&'a [u8]>>,
    /// The positions of the part's keys among all keys.
    pub(super) positions: Vec<Vec<usize>>,
}

impl<'a> MgetParts<'a> {
    pub(super) fn split(backend: &Backend, database: Database, args: &Args<'a>) -> Result<Self, Reply> {
        let keys = &args[1..];
        // A part with loaded keys may be read again later. Other keys must be read now, before the connection's next
        // write.
        let mut parts: BTreeMap<(Partition, bool), Vec<usize>> = BTreeMap::new();
        for (position, key) in keys.iter().enumerate() {
            let partition = commands::partition(key, backend.partitions())?;
            parts.entry((partition, is_loadable(backend, database, key))).or_default().push(position);
        }
        let request =
            |positions: &Vec<usize>| iter::once(args[0]).chain(positions.iter().map(|at| keys[*at])).collect();
        let requests: Vec<Vec<&[u8]>> = parts.values().map(request).collect();
        let partitions: Vec<Partition> = parts.keys().map(|(partition, _)| *partition).collect();
        Ok(Self { partitions, requests, positions: parts.into_values().collect() })
    }
}

//! The memory that an entry takes in a node. The source's own figure is no guide: Redis packs integers into a few
//! bytes, and has other overheads.

use bytes::Bytes;
use mizuya_settings::memory::{MAX_COLLECTION_BYTES, MAX_VALUE_BYTES};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{self, CommandOutcome, Context, Database, Samples, command_table},
    entries::{MAP_OVERHEAD, Store},
    rules,
    version::{PartitionEpoch, Version},
};

use super::{
    entry::{ClockOffset, Entry},
    side,
};

/// An entry's header grows with its version. This is one of a cache that has run for a while.
const VERSION: Version = Version { epoch: PartitionEpoch(1), sequence: 1 << 24 };

/// Copies an entry into an empty store, and returns its accounted bytes.
pub(super) fn footprint(key: &[u8], entry: &Entry) -> u64 {
    let context = Context {
        clock: Clock { now: Millis(0), wall: side::now().0 as u64 },
        random: 0,
        database: Database::default(),
        default_map: &Bytes::from_static(b"map"),
        max_value: MAX_VALUE_BYTES,
        max_collection: MAX_COLLECTION_BYTES,
        hint: None,
        rules: &rules::NONE,
        may_compress: false,
        reader: 0,
        fills: None,
        samples: &Samples::default(),
    };
    let mut store = Store::new(0);
    for command in entry.write(key, ClockOffset::default()) {
        let args: Vec<_> = side::arguments(&command).collect();
        let Ok(command) = command_table::lookup(&args) else { continue };
        let mut outcome = CommandOutcome::default();
        commands::execute(command, &args, &mut store, &context, &mut outcome);
        for change in &outcome.changes {
            store.change(change, VERSION);
        }
    }
    store.bytes().saturating_sub(MAP_OVERHEAD + context.default_map.len() as u64)
}

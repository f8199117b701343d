//! Fill leases and negative entries of an in-process cache. They live in a store that runs the nodes' own commands, but
//! holds no values.

use std::time::Instant;

use bytes::Bytes;
use mizuya_settings::{MapSettings, Settings};
use mizuya_store::{
    clock::{Clock, Millis},
    commands::{
        self, Args, CommandOutcome, Context, Database, FillBudget, MAX_KEY_BYTES, MAX_VALUE_BYTES, Samples,
        command_table,
    },
    entries::{Cause, Op, Store},
    resp::Reply,
    rules::Rules,
    version::Version,
};

use crate::interface::CacheError;

/// Above this size, negative results are no longer cached.
const MAX_BYTES: u64 = 16 << 20;
/// Number of expired entries that each command removes. More than a command can add, so that they don't accumulate.
const EXPIRED_AT_ONCE: usize = 8;
const MAP: &str = "leases";

pub(crate) struct LocalLeases {
    store: Store,
    rules: Rules,
    fills: FillBudget,
    samples: Samples,
    /// Command counter, used as both the reader ID and the version of a command's changes.
    sequence: u64,
    opened: Instant,
}

impl LocalLeases {
    pub(crate) fn new(settings: &Settings) -> Self {
        let max_concurrent_fills = Rules::new(&settings.maps, &settings.dmap_name).max_concurrent_fills();
        Self {
            store: Store::new(rand::random()),
            rules: Rules::new(&[MapSettings { max_concurrent_fills, ..MapSettings::default() }], MAP),
            fills: FillBudget::default(),
            samples: Samples::default(),
            sequence: 0,
            opened: Instant::now(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.store.bytes() > MAX_BYTES
    }

    /// Removes the lease or negative entry of a key that is being written or deleted.
    pub(crate) fn end(&mut self, key: &str) {
        if !self.store.is_empty() {
            // Fails only for a key that is too long to have a lease.
            let _ = self.execute(&[b"del", key.as_bytes()]);
        }
    }

    pub(crate) fn clear(&mut self) {
        self.store = Store::new(rand::random());
    }

    /// Executes a command whose first argument is its only key.
    pub(crate) fn execute(&mut self, words: &Args<'_>) -> Result<Reply, CacheError> {
        check_key(words[1])?;
        let now = self.opened.elapsed().as_millis() as u64;
        self.sequence += 1;
        let version = Version { sequence: self.sequence, ..Version::default() };
        for (map, key) in self.store.expired(Millis(now), EXPIRED_AT_ONCE) {
            self.store.apply(&Op::Remove { map, key, cause: Cause::Expired }, version);
        }
        let context = Context {
            clock: Clock { now: Millis(now), wall: now },
            random: rand::random(),
            database: Database::default(),
            default_map: &Bytes::from_static(MAP.as_bytes()),
            max_value: MAX_VALUE_BYTES,
            max_collection: MAX_VALUE_BYTES,
            hint: None,
            rules: &self.rules,
            may_compress: false,
            reader: self.sequence,
            fills: Some(&self.fills),
            samples: &self.samples,
        };
        let mut outcome = CommandOutcome::default();
        let reply = match command_table::lookup(words) {
            Ok(command) => commands::execute(command, words, &mut self.store, &context, &mut outcome),
            Err(error) => error,
        };
        for change in &outcome.changes {
            self.store.change(change, version);
        }
        if let Reply::Error(error) = reply { Err(CacheError::from_reply(error.to_string())) } else { Ok(reply) }
    }
}

/// Rejects a key that is too long for the store. For remote clients, the client port does this check.
pub(crate) fn check_key(key: &[u8]) -> Result<(), CacheError> {
    if key.len() > MAX_KEY_BYTES {
        return Err(CacheError::Other(format!("a key can have at most {MAX_KEY_BYTES} bytes; hash longer keys")));
    }
    Ok(())
}

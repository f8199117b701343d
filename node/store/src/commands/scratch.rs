//! A store for one command whose keys are in several partitions (rule C3, several keys).
//!
//! `SUNIONSTORE c a b` gets copies of `a` and `b` here, and runs as it would in a partition. So it has the same replies and errors, and no
//! command is written twice. The caller reads `c` afterwards, and writes it to its partition.

use std::sync::Arc;

use bytes::Bytes;

use super::{Args, Context, Database, Outcome, Samples, command_table, execute};
use crate::{clock::Clock, entries::Store, resp::Reply, rules::Rules, version::Version};

/// What commands see of their node: see [`Context`].
pub struct Scratch {
    pub clock: Clock,
    pub random: u64,
    pub database: Database,
    pub default_map: Bytes,
    pub max_value: usize,
    pub rules: Arc<Rules>,
    pub store: Store,
}

impl Scratch {
    /// Runs a command and makes its changes.
    pub fn run(&mut self, args: &Args<'_>) -> Result<Reply, Reply> {
        let command = command_table::lookup(args)?;
        let context = Context {
            clock: self.clock,
            random: self.random,
            database: self.database,
            default_map: &self.default_map,
            max_value: self.max_value,
            hint: None,
            rules: &self.rules,
            reader: 0,
            fills: None,
            samples: &Samples::default(),
        };
        let mut outcome = Outcome::default();
        let reply = execute(command, args, &mut self.store, &context, None, &mut outcome);
        for change in &outcome.changes {
            self.store.change(change, Version::default());
        }
        reply.into_result()
    }
}

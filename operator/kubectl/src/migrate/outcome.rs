//! The result of the comparison.

use std::fmt;

use serde::Serialize;

use super::fault::{Fault, Faults};

const MAX_PRINTED_KEYS: usize = 20;

#[derive(Serialize)]
struct DifferentKey {
    database: u32,
    /// Bytes that are not printable ASCII are escaped.
    key: String,
    reason: String,
    #[serde(skip)]
    line: String,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MigrationOutcome {
    /// The keys that the last complete comparison has found.
    pub(super) compared: u64,
    /// The keys that were compared after the writers had stopped.
    pub(super) compared_in_pause: u64,
    /// The source's keys that belong to `spec.postgres.loads` or `spec.origins`.
    pub(super) skipped: u64,
    pub(super) different: u64,
    /// The keys that the target has evicted during the migration, if it tells.
    pub(super) evicted_by_target: u64,
    different_keys: Vec<DifferentKey>,
}

impl MigrationOutcome {
    /// Explains a difference with the failure to copy its key, if there was one.
    pub(super) fn list(&mut self, differences: &Faults, failures: &Faults) {
        self.different = differences.count();
        for (location, difference) in differences.listed() {
            let reason = failures.get(location).filter(|_| *difference == Fault::Missing).unwrap_or(difference);
            self.different_keys.push(DifferentKey {
                database: location.database,
                key: location.key.escape_ascii().to_string(),
                reason: reason.to_string(),
                line: format!("{location}: {reason}"),
            });
        }
    }
}

impl fmt::Display for MigrationOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let printed = self.different_keys.len().min(MAX_PRINTED_KEYS);
        for key in &self.different_keys[..printed] {
            writeln!(f, "{}", key.line)?;
        }
        if self.different > printed as u64 {
            writeln!(f, "and {} more keys", self.different - printed as u64)?;
        }
        if self.skipped > 0 {
            writeln!(f, "skipped {} keys that the cache fills from a database or an origin", self.skipped)?;
        }
        let Self { compared, compared_in_pause, .. } = self;
        writeln!(f, "keys in the complete comparison: {compared}, compared in the pause: {compared_in_pause}")?;
        if self.different == 0 {
            return writeln!(f, "all keys are equal: start the writers on the target");
        }
        if self.evicted_by_target > 0 {
            writeln!(f, "the target has evicted {} keys: give it more memory", self.evicted_by_target)?;
        }
        writeln!(f, "{} keys differ", self.different)
    }
}

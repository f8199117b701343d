//! Records when each version of a database row was committed, to tell how stale a read was.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

#[derive(Debug)]
struct Commit {
    version: i64,
    /// When the database acknowledged the commit.
    at: Instant,
}

/// The commits of rows that are numbered from 0.
#[derive(Debug)]
pub struct RowVersions(Vec<Mutex<Vec<Commit>>>);

impl RowVersions {
    pub fn new(rows: usize) -> Self {
        Self((0..rows).map(|_| Mutex::default()).collect())
    }

    /// Records that the database has just acknowledged a version. A row's versions must be recorded in order.
    pub fn record(&self, row: usize, version: i64) {
        self.commits(row).push(Commit { version, at: Instant::now() });
    }

    /// Returns for how long a newer version had been committed when a read began. Zero if the read was up to date.
    pub fn staleness(&self, row: usize, version: i64, begun: Instant) -> Duration {
        let commits = self.commits(row);
        let newer = commits.get(commits.partition_point(|commit| commit.version <= version));
        newer.map_or(Duration::ZERO, |newer| begun.saturating_duration_since(newer.at))
    }

    fn commits(&self, row: usize) -> MutexGuard<'_, Vec<Commit>> {
        self.0[row].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_is_stale_since_the_first_commit_that_it_misses() {
        let versions = RowVersions::new(1);
        let before = Instant::now();
        versions.record(0, 2);
        let later = Instant::now() + Duration::from_secs(5);
        assert!(versions.staleness(0, 1, later) >= Duration::from_secs(5));
        assert_eq!([versions.staleness(0, 2, later), versions.staleness(0, 1, before)], [Duration::ZERO; 2]);
    }
}

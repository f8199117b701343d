//! Derives the list of problems: one for each table whose changes can't be shown to arrive. No IO.
//!
//! The stream has to keep proving that it is current, so an error, a hang and a backlog all become problems. Nodes add
//! the list to their own problems, from which the status, the metrics, the alert, the page and `doctor` are derived.

use std::{collections::BTreeSet, time::Duration};

use mizuya_settings::invalidation::Settings;
use mizuya_wire::{Reason, admin::Problem};
use tokio::time::Instant;

use super::visibility::CountsAsStandby;

/// The stream may be this far behind without a problem, so that a database restart is not reported.
const TOLERATED_LAG: Duration = Duration::from_secs(10);
const GAP_REPORTED_FOR: Duration = Duration::from_mins(1);
pub(crate) const GAP: &str = "changes were missed, because the replication slot was lost or moved, or a row could not \
                              be read; all keys of the tables were invalidated, and no action is needed";
const LAG: &str = "the change stream is behind; look for a bulk update or a long transaction in PostgreSQL, and at the \
                   log of the invalidation pod";

pub(crate) struct Freshness {
    slot: String,
    tables: BTreeSet<String>,
    /// The problems of single tables.
    pub(crate) refused: Vec<Problem>,
    started: Instant,
    /// All changes from before this time have been processed.
    current_at: Option<Instant>,
    /// The newest error since the stream was last current.
    error: Option<(Reason, String)>,
    last_gap: Option<Instant>,
}

impl Freshness {
    pub(crate) fn new(settings: &Settings, started: Instant) -> Self {
        let loaded = settings.loads.iter().map(|load| load.table.clone());
        let tables = settings.tables.iter().map(|table| table.name.clone()).chain(loaded).collect();
        Self {
            slot: settings.slot.clone(),
            tables,
            refused: Vec::new(),
            started,
            current_at: None,
            error: None,
            last_gap: None,
        }
    }

    pub(crate) fn record_current(&mut self, at: Instant) {
        self.current_at = Some(at);
        self.error = None;
    }

    pub(crate) fn record_error(&mut self, error: &anyhow::Error) {
        let reason =
            if error.is::<CountsAsStandby>() { Reason::CommitsWaitForCache } else { Reason::InvalidationStopped };
        self.error = Some((reason, format!("{error:#}")));
    }

    pub(crate) fn record_gap(&mut self, at: Instant) {
        self.last_gap = Some(at);
    }

    /// Returns `None` while a new process knows too little to replace its predecessor's list.
    pub(crate) fn problems(&self, now: Instant) -> Option<Vec<Problem>> {
        let mut problems = self.refused.clone();
        let (reason, cause) = self.error.clone().unwrap_or_else(|| (Reason::InvalidationStopped, LAG.to_owned()));
        if self.current_at.unwrap_or(self.started) + TOLERATED_LAG < now || reason == Reason::CommitsWaitForCache {
            for table in &self.tables {
                if problems.iter().all(|problem| problem.subject != *table) {
                    let message = format!("cached values of {table} may be stale: {cause}");
                    problems.push(Problem::new(reason, table, message));
                }
            }
        } else if self.current_at.is_none() {
            return None;
        }
        if self.last_gap.is_some_and(|at| now < at + GAP_REPORTED_FOR) {
            problems.push(Problem::new(Reason::InvalidationGap, &self.slot, GAP));
        }
        Some(problems)
    }
}

//! Notices that the invalidation pod has fallen silent. No IO.
//!
//! The pod repeats its list of problems every second, even if the list is empty. A pod that doesn't run can't report
//! anything, so the node then replaces the list with a problem for each watched table.

use std::{collections::BTreeSet, time::Duration};

use mizuya_store::clock::Millis;
use mizuya_wire::{Reason, admin::Problem};

/// Long enough for a new pod to replace its predecessor.
const TOLERATED_SILENCE: Duration = Duration::from_secs(20);
/// The pod finds a new node through DNS, whose answers may be cached for half a minute.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(crate) struct WatchedTables {
    names: BTreeSet<String>,
    /// When the pod counts as silent, unless it reports before. `None` if no report is expected.
    deadline: Option<Millis>,
}

impl WatchedTables {
    pub(crate) fn configure(&mut self, names: &BTreeSet<String>, now: Millis) {
        if self.names.is_empty() && !names.is_empty() {
            self.deadline = Some(now + FIRST_REPORT_TIMEOUT);
        }
        self.names.clone_from(names);
    }

    pub(crate) fn record_report(&mut self, now: Millis) {
        self.deadline = Some(now + TOLERATED_SILENCE);
    }

    /// Returns the list that replaces the pod's last one, or `None` while that is valid.
    pub(crate) fn problems_if_silent(&self, now: Millis) -> Option<Vec<Problem>> {
        let problem = |table: &String| {
            let message = format!(
                "cached values of {table} may be stale: the invalidation pod does not report to this node; check that \
                 the pod runs, and read its log"
            );
            Problem::new(Reason::InvalidationStopped, table, message)
        };
        (self.deadline? <= now).then(|| self.names.iter().map(problem).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_table_has_a_problem_if_the_pod_never_starts_or_falls_silent() {
        let count =
            |tables: &WatchedTables, seconds: u64| Some(tables.problems_if_silent(Millis(seconds * 1000))?.len());
        let names = BTreeSet::from(["prices".to_owned(), "users".to_owned()]);
        let mut tables = WatchedTables::default();
        assert_eq!(count(&tables, 1000), None);
        tables.configure(&names, Millis(0));
        tables.configure(&names, Millis(50_000));
        assert_eq!([count(&tables, 59), count(&tables, 60)], [None, Some(2)]);
        tables.record_report(Millis(70_000));
        assert_eq!([count(&tables, 89), count(&tables, 90)], [None, Some(2)]);
        tables.configure(&BTreeSet::new(), Millis(91_000));
        assert_eq!(count(&tables, 91), Some(0));
    }
}

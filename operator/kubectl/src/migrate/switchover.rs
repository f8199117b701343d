//! Decides when a migration may end, after the user has said that the writers are stopped.

use std::time::{Duration, Instant};

use super::fault::Location;

/// The source must be unchanged for this long. A cache's invalidations can trail its writes.
pub(super) const QUIET: Duration = Duration::from_secs(2);
/// Writes may go on for this long after the comparison, while the last writers shut down.
const GRACE: Duration = Duration::from_secs(5);
/// Limits the time in which scans may keep interrupting the comparison.
const INTERRUPTIONS_LIMIT: Duration = Duration::from_mins(30);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    Finish,
    /// The migration goes back to following, for this reason.
    Abandon(String),
}

pub(super) struct Switchover {
    requested: Instant,
    last_write: Option<(Instant, Location)>,
    last_interruption: Option<Instant>,
    /// Since when the comparison has been complete, but not before `requested`.
    compared: Option<Instant>,
}

impl Switchover {
    pub(super) fn new(requested: Instant) -> Self {
        Self { requested, last_write: None, last_interruption: None, compared: None }
    }

    pub(super) fn note_write(&mut self, at: Instant, location: Location) {
        self.last_write = Some((at, location));
    }

    /// Notes that changes may have been missed, which voids the comparison.
    pub(super) fn interrupt(&mut self, now: Instant) {
        self.compared = None;
        self.last_interruption = Some(now);
    }

    pub(super) fn note_compared(&mut self, now: Instant) {
        self.compared = Some(now);
    }

    /// All changes that were reported before `copied_until` have been copied and compared.
    pub(super) fn verdict(&self, copied_until: Instant) -> Verdict {
        if self.last_interruption.is_some_and(|at| at > self.requested + INTERRUPTIONS_LIMIT) {
            return Verdict::Abandon("the comparison is interrupted again and again".to_owned());
        }
        let Some(compared) = self.compared else { return Verdict::Wait };
        // Writes before an interruption may have gone unreported.
        let watched_since = self.last_interruption.unwrap_or(self.requested);
        let unchanged_since = match &self.last_write {
            Some((at, location)) if *at > compared + GRACE => {
                return Verdict::Abandon(format!("the source is still being written, such as {location}"));
            }
            Some((at, _)) => watched_since.max(*at),
            None => watched_since,
        };
        if copied_until >= compared.max(unchanged_since + QUIET) { Verdict::Finish } else { Verdict::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migration_ends_only_after_a_comparison_and_a_time_without_writes() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let location = || Location { database: 0, key: b"counter".into() };
        let mut switchover = Switchover::new(at(0));
        assert_eq!(switchover.verdict(at(9)), Verdict::Wait);
        switchover.note_compared(at(10));
        assert_eq!([9, 10].map(|seconds| switchover.verdict(at(seconds))), [Verdict::Wait, Verdict::Finish]);
        switchover.note_write(at(11), location());
        assert_eq!([12, 13].map(|seconds| switchover.verdict(at(seconds))), [Verdict::Wait, Verdict::Finish]);
        switchover.interrupt(at(13));
        assert_eq!(switchover.verdict(at(20)), Verdict::Wait);
        switchover.note_compared(at(14));
        assert_eq!([14, 15].map(|seconds| switchover.verdict(at(seconds))), [Verdict::Wait, Verdict::Finish]);
        switchover.note_write(at(26), location());
        assert!(matches!(switchover.verdict(at(30)), Verdict::Abandon(why) if why.contains("counter in database 0")));
        switchover.interrupt(at(1801));
        assert!(matches!(switchover.verdict(at(1801)), Verdict::Abandon(why) if why.contains("interrupted")));
    }
}

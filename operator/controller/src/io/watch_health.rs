//! Detects a watch that keeps failing, for example without RBAC permission to list its objects. The operator would then
//! be idle or act on stale data, so `/readyz` reports the watch.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Upper bound on a watch's retry backoff. A watch without an error for this long has recovered.
const LONGEST_BACKOFF: Duration = Duration::from_mins(2);
/// Errors that end within this time, such as during an API server restart, are not reported.
const TOLERATED: Duration = Duration::from_mins(1);

struct Failure {
    since: Instant,
    last: Instant,
    error: String,
}

/// The watches that fail, by kind.
#[derive(Default)]
pub struct WatchHealth(Mutex<BTreeMap<String, Failure>>);

impl WatchHealth {
    /// Records a watch error, or with `None` a successful event, which clears the failure. Returns whether this error
    /// starts a new run of failures.
    pub fn seen(&self, kind: &str, error: Option<String>, now: Instant) -> bool {
        let mut failures = self.0.lock();
        let Some(error) = error else {
            failures.remove(kind);
            return false;
        };
        // A recovered watch may deliver no events, so only closely spaced errors count as one run.
        let since = failures.get(kind).filter(|known| now < known.last + LONGEST_BACKOFF).map(|known| known.since);
        failures.insert(kind.to_owned(), Failure { since: since.unwrap_or(now), last: now, error });
        since.is_none()
    }

    /// Describes the first watch that keeps failing, if any.
    pub fn problem(&self, now: Instant) -> Option<String> {
        let failures = self.0.lock();
        let mut stuck = failures
            .iter()
            .filter(|(_, failure)| now < failure.last + LONGEST_BACKOFF && failure.last >= failure.since + TOLERATED);
        let (kind, failure) = stuck.next()?;
        let minutes = now.duration_since(failure.since).as_secs() / 60;
        Some(format!("cannot watch {kind} for {minutes} min: {}", failure.error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_watch_that_keeps_failing_is_a_problem() {
        let health = WatchHealth::default();
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let fails = |seconds: u64| health.seen("pods", Some("forbidden".to_owned()), at(seconds));
        assert_eq!((0..=2).filter(|n| fails(n * 25)).count(), 1);
        assert_eq!(health.problem(at(50)), None, "it fails for 50 s");
        fails(75);
        assert_eq!(health.problem(at(76)).as_deref(), Some("cannot watch pods for 1 min: forbidden"));
        assert_eq!(health.problem(at(200)), None, "it would have failed again");
        assert!(fails(300));
        assert_eq!(health.problem(at(301)), None, "a new failure");
        assert!((13..=20).all(|n| !fails(n * 25)));
        assert!(health.problem(at(500)).is_some());
        assert!(!health.seen("pods", None, at(501)));
        assert_eq!(health.problem(at(501)), None);
    }
}

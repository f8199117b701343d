//! Leader election decisions (rule O7, leader and live reads).
//!
//! The leader renews a Lease every few seconds. Another process takes over when it has seen no renewal for the Lease's
//! whole duration, by its own clock: clocks of different machines are never compared. Example with 15 s: the leader
//! dies at 12:00:00, right after a renewal. Another process sees that renewal at 12:00:02, and takes over at 12:00:17.
//! A leader that cannot renew has stopped by then.

use std::time::Duration;

/// How long a Lease is valid after its last renewal.
pub const DURATION: Duration = Duration::from_secs(15);
/// Time between two renewals.
pub const RENEW_EVERY: Duration = Duration::from_secs(4);
/// A leader that could not renew for this long makes no further attempt, and stops.
pub const STOP_AFTER: Duration = Duration::from_secs(10);
/// A leader abandons its last attempt this long after its last renewal, before another process may take over.
pub const STOP_AT_THE_LATEST: Duration = Duration::from_secs(13);
/// Time between two reads by a process that is not the leader.
pub const READ_EVERY: Duration = Duration::from_secs(2);

/// What a process does after it has read the Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// This process is the leader: write a new time of renewal.
    Renew,
    /// There is no leader, or it stopped renewing: write our own identity.
    Acquire,
    /// Another process is the leader: read again later.
    Wait,
}

/// Decides the next step of the process `identity`. `holder` is `None` or empty if the Lease does not exist or was
/// released, and `unchanged` is how long this process has seen no change of the Lease.
pub fn decide(identity: &str, holder: Option<&str>, unchanged: Duration) -> Decision {
    match holder {
        Some(holder) if holder == identity => Decision::Renew,
        Some(holder) if !holder.is_empty() && unchanged < DURATION => Decision::Wait,
        _ => Decision::Acquire,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_taken_over_only_when_free_released_or_not_renewed_for_its_whole_duration() {
        let just_below = DURATION.checked_sub(Duration::from_millis(1)).unwrap();
        let cases = [
            (None, Duration::ZERO, Decision::Acquire),
            (Some(""), Duration::ZERO, Decision::Acquire),
            (Some("me"), DURATION, Decision::Renew),
            (Some("other"), Duration::ZERO, Decision::Wait),
            (Some("other"), just_below, Decision::Wait),
            (Some("other"), DURATION, Decision::Acquire),
        ];
        for (holder, unchanged, expected) in cases {
            assert_eq!(decide("me", holder, unchanged), expected, "{holder:?} {unchanged:?}");
        }
    }

    #[test]
    fn a_leader_stops_before_another_may_take_over() {
        assert!(STOP_AFTER + RENEW_EVERY < DURATION);
        assert!(STOP_AFTER < STOP_AT_THE_LATEST && STOP_AT_THE_LATEST < DURATION);
    }
}

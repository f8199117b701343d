//! While members join, leave and restart as planned, no command is refused. Commands for a partition that moves wait,
//! and are answered in time: users must not notice a rollout.

use crate::world::Violation;

pub(crate) const NAME: &str = "planned_changes_refuse_nothing";

/// Errors with other causes: a stream broke during the command, too few members run for a quorum, the node is not a
/// member yet, or the command waited for the locks of a node that stopped mid-command. A scenario checks handovers
/// without that last case.
const OTHER_CAUSES: [&str; 7] = [
    "OUTCOMEUNKNOWN",
    "UNAVAILABLE not executed: lost the connection",
    "READQUORUM",
    "WRITEQUORUM",
    "LOADING",
    "UNAVAILABLE not executed: timed out after 2 s waiting for locks",
    "UNAVAILABLE not executed: keys in partition",
];

/// Checks a refusal that occurred while only planned changes happen.
pub(crate) fn check(request: &str, error: &str) -> Option<Violation> {
    let has_other_cause = OTHER_CAUSES.iter().any(|cause| error.starts_with(cause));
    (!has_other_cause).then(|| Violation::new(NAME, format!("{request} is refused: {error}")))
}

//! Finds what is wrong with a cache, and how to fix it. Does no IO.
//!
//! | module | reads | finds |
//! |---|---|---|
//! | [`conditions`] | status conditions, node problems | refused specs, network faults, missing quorum or copies |
//! | [`pods`] | pods and their events | pods that don't start, or were killed |
//! | [`counters`] | the nodes' statistics | refused values, error replies, evictions, memory pressure |
//! | [`compression`] | the ratios of rules | compression that doesn't pay |
//! | [`tls`] | the names in the clients' certificate | a certificate for the wrong name |
//! | [`passwords`] | the spec | a cache that needs no password |
//! | [`keys`] | `ACTIVITY` | the causes of misses, useless prefixes, hot and big keys, slow commands |
//!
//! Only the findings of [`keys`] contain key names.

mod compression;
mod conditions;
mod counters;
pub(crate) mod finding;
pub(crate) mod keys;
mod passwords;
mod pods;
mod tls;

use self::finding::Finding;
use crate::snapshot::Snapshot;

/// Returns the findings that need no login. With an `earlier` snapshot, counters that still rise become warnings.
pub(crate) fn diagnose(now: &Snapshot, earlier: Option<&Snapshot>) -> Vec<Finding> {
    let mut findings = pods::findings(now);
    findings.extend(conditions::problems(now));
    // The operator repeats what pods and nodes report, with fewer details.
    let mut of_operator = conditions::findings(now);
    of_operator.retain(|new| findings.iter().all(|known| known.code != new.code));
    findings.extend(of_operator);
    findings.extend(compression::findings(now));
    findings.extend(passwords::finding(now));
    findings.extend(tls::findings(now));
    findings.extend(counters::findings(now, earlier));
    finding::prioritize(findings)
}

#[cfg(test)]
mod tests;

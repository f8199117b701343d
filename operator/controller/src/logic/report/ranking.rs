//! The order of problems, from the worst. `status.problems`, and with it `kubectl get` and Argo CD, share it with
//! `kubectl mizuya doctor`.

use mizuya_wire::Reason;

use crate::crd::ProblemSeverity;

/// Stale answers come before failures, because clients can't notice them. Causes come before their consequences.
const CRITICAL: [Reason; 6] = [
    Reason::CommitsWaitForCache,
    Reason::InvalidationStopped,
    Reason::LoadRefused,
    Reason::LoadsFailing,
    Reason::WaitingForLastCopy,
    Reason::CertificateExpired,
];
/// Lost keys come first, then harm to single commands, then risks.
const WARNINGS: [Reason; 15] = [
    Reason::PartitionsLost,
    Reason::ClustersMerged,
    Reason::ProtectedEntriesEvicted,
    Reason::EvictedForCopies,
    Reason::InvalidationGap,
    Reason::Overloaded,
    Reason::NotIsolated,
    Reason::LockContention,
    Reason::PinnedMemoryFull,
    Reason::CollectionNearLimit,
    Reason::UsersDiffer,
    Reason::VolumeTooSmall,
    Reason::VolumeUnreadable,
    Reason::DrillStopped,
    Reason::NoReplicaReads,
];

/// Returns a problem's severity, and its place among the problems of that severity. The worst problem has the lowest
/// rank. A code that is not listed, such as one of a newer node, is an error.
pub fn rank(code: &str) -> (ProblemSeverity, usize) {
    let among = |reasons: &[Reason], severity| Some((severity, reasons.iter().position(|it| it.as_str() == code)?));
    let listed = among(&CRITICAL, ProblemSeverity::Critical).or_else(|| among(&WARNINGS, ProblemSeverity::Warning));
    listed.unwrap_or((ProblemSeverity::Error, 0))
}

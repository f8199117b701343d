//! Keys, memory and hit ratio of the whole cluster, for `kubectl get`.
//!
//! These numbers change all the time, and each write of the status notifies all its watchers. So they are written only
//! after a change of 5 %, and at most once a minute (rule O22, status numbers).

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use mizuya_wire::admin::{RuleCompression, Totals};

use super::Reconciled;
use crate::{
    crd::{Accuracy, CompressionRatio, Statistics},
    logic::{
        observed::{Observed, nodes::is_stopped},
        plan::{
            progress::ClusterProgress,
            step::{KubernetesWrite, Step},
        },
        quantity::human_readable,
    },
};

const MIN_INTERVAL_SECONDS: i64 = 60;
const MIN_CHANGE_PERCENT: u64 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// The cluster has just reached its spec, so the status is written anyway.
    SpecReached,
    Routine,
}

/// Returns the new statistics if they justify a write, otherwise the previous ones. The first statistics are reported
/// once the cluster matches its spec.
pub(super) fn statistics(reconciled: &Reconciled<'_>) -> Option<Statistics> {
    let previous = reconciled.previous.statistics.as_ref();
    let kubernetes = &reconciled.observed.kubernetes;
    if kubernetes.current_replicas() == 0 {
        return previous.filter(|_| kubernetes.cluster.spec.storage.is_some()).cloned();
    }
    // The only pod is replaced without a surge pod if it is empty. Its successor has then lost nothing.
    let is_empty = || totals(reconciled.observed).is_some_and(|all| all.values().all(|totals| totals.keys == 0));
    let is_eviction = |step: &Step| matches!(step, Step::Kubernetes(KubernetesWrite::EvictPod { .. }));
    if kubernetes.current_replicas() == 1 && reconciled.outcome.done.iter().any(is_eviction) && is_empty() {
        return None;
    }
    let is_complete = reconciled.plan.progress == ClusterProgress::Complete;
    let totals = totals(reconciled.observed).filter(|_| previous.is_some() || is_complete);
    let Some(totals) = totals else { return previous.cloned() };
    let current = sum(&totals, reconciled.observed);
    // While the cache is stopped, these figures decide whether its memory may be lowered.
    if reconciled.plan.replicas == 0 && previous.is_none_or(|previous| previous.bytes < current.bytes) {
        return Some(current);
    }
    let completes_now = is_complete && reconciled.previous.progress.is_some();
    let occasion = if completes_now { Occasion::SpecReached } else { Occasion::Routine };
    match previous {
        Some(previous) if !is_worth_writing(previous, &current, occasion) => Some(previous.clone()),
        _ => Some(current),
    }
}

/// Number of connections that nodes refused because the caller had no certificate of the cluster.
pub(super) fn rejected_callers(observed: &Observed) -> Option<i64> {
    Some(totals(observed)?.values().map(|totals| totals.rejected_callers as i64).sum())
}

/// Returns the totals of each running member: from its own reply if it was polled, otherwise from its last heartbeat to
/// another member. `None` if any member's totals are missing, because the sum would be too low.
fn totals(observed: &Observed) -> Option<BTreeMap<String, Totals>> {
    if !observed.kubernetes.is_clustered() {
        let all = observed.nodes.successful().map(|(_, reply)| Some((reply.member.clone(), reply.totals?)));
        return all.collect::<Option<_>>().filter(|_| !observed.nodes.none_replied());
    }
    let id = observed.id();
    let own = |name: &str| observed.nodes.get(id.ordinal_of_member(name)?)?.as_ref().ok()?.totals;
    let is_known = |totals: &Totals| totals.max_bytes > 0;
    let running = observed.nodes.newest_reply()?.members.iter().filter(|member| !is_stopped(member));
    running.map(|member| Some((member.name.clone(), own(&member.name).or(member.totals).filter(is_known)?))).collect()
}

fn sum(totals: &BTreeMap<String, Totals>, observed: &Observed) -> Statistics {
    let sum = |number: fn(&Totals) -> u64| totals.values().map(number).sum::<u64>();
    let hits = sum(|t| t.recent_hits);
    let misses = sum(|t| t.recent_misses);
    let bytes = sum(|t| t.bytes);
    let max_bytes = sum(|t| t.max_bytes);
    Statistics {
        keys: sum(|t| t.keys) as i64,
        bytes: bytes as i64,
        max_bytes: max_bytes as i64,
        memory: format!("{} of {}", human_readable(bytes), human_readable(max_bytes)),
        hit_percent: (hits * 100).checked_div(hits + misses).map(|percent| percent as i32),
        evictions: sum(|t| t.evictions) as i64,
        accuracy: accuracy(sum(|t| t.compared_values), sum(|t| t.differing_values)),
        compression: compression(observed),
        at: Time(observed.now),
    }
}

/// The nodes that were polled stand for all, because keys are spread by their hashes.
fn compression(observed: &Observed) -> Vec<CompressionRatio> {
    let rules = RuleCompression::merged(observed.nodes.successful().flat_map(|(_, reply)| &reply.compression));
    let ratio =
        |rule: RuleCompression| Some(CompressionRatio { ratio: format!("{:.1}", rule.ratio()?), prefix: rule.prefix });
    rules.into_iter().filter_map(ratio).collect()
}

/// Returns `None` if nothing was compared.
fn accuracy(compared: u64, differing: u64) -> Option<Accuracy> {
    let found = differing as f64;
    // Slightly above the 95 % upper bound of a Poisson distribution, which is 3 for zero mismatches.
    let most = found + 1.645 * found.sqrt() + 3.0;
    let percent = 100.0 * (1.0 - most / compared as f64).max(0.0);
    (compared > 0).then(|| Accuracy {
        compared: compared as i64,
        differing: differing as i64,
        at_least_percent: format!("{}", (percent * 1000.0).floor() / 1000.0),
    })
}

fn is_worth_writing(old: &Statistics, new: &Statistics, occasion: Occasion) -> bool {
    let has_changed = |old: i64, new: i64| {
        let old = old.max(0) as u64;
        let new = new.max(0) as u64;
        old.abs_diff(new) * 100 > old * MIN_CHANGE_PERCENT
    };
    let percent = |percent: Option<i32>| i64::from(percent.unwrap_or(-1));
    let compared =
        |accuracy: &Option<Accuracy>| accuracy.as_ref().map_or([0; 2], |known| [known.compared, known.differing]);
    // Report the first keys immediately, for a user who is trying the cache out.
    let is_due = occasion == Occasion::SpecReached
        || (old.keys == 0 && new.keys > 0)
        || new.at.0.as_second() - old.at.0.as_second() >= MIN_INTERVAL_SECONDS;
    is_due
        && (has_changed(old.keys, new.keys)
            || has_changed(old.bytes, new.bytes)
            || has_changed(old.max_bytes, new.max_bytes)
            || has_changed(old.evictions, new.evictions)
            || compared(&old.accuracy).into_iter().zip(compared(&new.accuracy)).any(|(old, new)| has_changed(old, new))
            || old.compression != new.compression
            || has_changed(percent(old.hit_percent) + 1, percent(new.hit_percent) + 1))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::jiff::Timestamp;

    use super::*;

    #[test]
    fn statistics_are_written_seldom_and_when_the_spec_was_just_reached() {
        let statistics = |keys: i64, second: i64| Statistics {
            keys,
            bytes: 0,
            max_bytes: 0,
            memory: String::new(),
            hit_percent: None,
            evictions: 0,
            accuracy: None,
            compression: Vec::new(),
            at: Time(Timestamp::from_second(second).unwrap()),
        };
        let old = statistics(1_000, 0);
        assert!(!is_worth_writing(&old, &statistics(2_000, 59), Occasion::Routine));
        assert!(is_worth_writing(&old, &statistics(2_000, 60), Occasion::Routine));
        assert!(!is_worth_writing(&old, &statistics(1_050, 3_600), Occasion::Routine));
        assert!(is_worth_writing(&old, &statistics(2_000, 1), Occasion::SpecReached));
        assert!(!is_worth_writing(&old, &statistics(1_000, 1), Occasion::SpecReached));
        assert!(is_worth_writing(&statistics(0, 0), &statistics(1, 1), Occasion::Routine));
    }

    #[test]
    fn accuracy_is_what_the_comparisons_prove() {
        for (compared, differing, percent) in
            [(2, 0, "0"), (300, 0, "99"), (300_000, 0, "99.999"), (300_000, 30, "99.985"), (1_000_000, 1, "99.999")]
        {
            assert_eq!(accuracy(compared, differing).unwrap().at_least_percent, percent, "{differing} of {compared}");
        }
        assert_eq!(accuracy(0, 0), None);
    }
}

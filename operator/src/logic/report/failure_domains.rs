//! Finds the zones and Kubernetes nodes whose loss the cache would not survive (rule O13, zones).

use std::collections::BTreeMap;

use mizuya_wire::{admin::MemberSummary, wording::counted};

use crate::logic::observed::Observed;

/// Names the zones or machines that have all copies of some partitions, such as
/// `85 of 256 partitions would not survive the loss of a`. Returns `None` if no partition is at risk. `domain_of`
/// returns the name of a member's zone or machine, if it is known.
pub(super) fn partitions_at_risk<'a>(
    observed: &'a Observed,
    domain_of: impl Fn(&'a MemberSummary) -> Option<&'a str>,
) -> Option<String> {
    let reply = observed.nodes.newest_reply()?;
    let mut at_risk: BTreeMap<&str, u32> = BTreeMap::new();
    for set in &reply.copy_sets {
        let mut domains = set.members.iter().map(|index| domain_of(reply.members.get(*index as usize)?));
        if let Some(first) = domains.next().flatten().filter(|first| domains.all(|other| other == Some(first))) {
            *at_risk.entry(first).or_default() += set.partitions;
        }
    }
    let all = counted(reply.partitions, "partition");
    let describe = |(domain, partitions)| format!("{partitions} of {all} would not survive the loss of {domain}");
    (!at_risk.is_empty()).then(|| at_risk.into_iter().map(describe).collect::<Vec<_>>().join("; "))
}

/// Returns a zone whose loss would leave too few voters for a quorum, if there is one.
pub(super) fn zone_with_quorum(observed: &Observed) -> Option<&str> {
    let reply = observed.nodes.newest_reply()?;
    let voters = || reply.members.iter().filter(|member| member.has_vote);
    let others = |zone: &str| voters().filter(|voter| voter.zone != zone).count() as u32;
    voters().map(|voter| voter.zone.as_str()).find(|zone| !zone.is_empty() && others(zone) < reply.member_quorum)
}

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

pub(super) fn machine_of<'a>(observed: &'a Observed, member: &MemberSummary) -> Option<&'a str> {
    let kubernetes = &observed.kubernetes;
    let pod = match observed.nodes.ordinal(member) {
        Some(ordinal) => kubernetes.pods.get(&ordinal),
        None => kubernetes.arbiter.pod.as_ref(),
    };
    pod?.kubernetes_node.as_deref()
}

pub(super) fn zone_of(member: &MemberSummary) -> Option<&str> {
    Some(member.zone.as_str()).filter(|zone| !zone.is_empty())
}

/// Returns a zone or machine whose loss would leave too few voters for a quorum, if there is one.
pub(super) fn domain_with_quorum<'a>(
    observed: &'a Observed,
    domain_of: impl Fn(&'a MemberSummary) -> Option<&'a str>,
) -> Option<&'a str> {
    let reply = observed.nodes.newest_reply()?;
    let domains = || reply.members.iter().chain(&reply.arbiters).filter(|member| member.has_vote).map(&domain_of);
    let others = |domain: &str| domains().filter(|other| *other != Some(domain)).count() as u32;
    domains().flatten().find(|domain| others(domain) < reply.member_quorum)
}

//! Explains an outage caused by a missing quorum: which nodes the cache waits for, and for how long (rule Q2, without a
//! quorum).

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use mizuya_settings::quorum::MemberQuorum;
use mizuya_wire::admin::StatusReply;

use crate::logic::observed::Observed;

/// How long the running nodes wait for unreachable members, provided that they are enough for a quorum.
const SILENCE_LIMIT_SECONDS: i64 = 30;
/// Slack for `SILENCE_LIMIT_SECONDS`: nodes only start that timer once they have found each other.
const TOLERANCE_SECONDS: i64 = 15;

/// Returns the explanation, or `None` if the nodes are not waiting for others. `since` is the start of the outage.
pub fn quorum_wait(observed: &Observed, since: Timestamp) -> Option<String> {
    let nodes = &observed.nodes;
    let lacks_quorum = |reply: &StatusReply| reply.epoch == 0 || reply.voters_reachable < reply.member_quorum;
    let running: BTreeSet<u32> = nodes.successful().map(|(ordinal, _)| ordinal).collect();
    let known = nodes.all_members().filter_map(|member| nodes.ordinal(member));
    let all: BTreeSet<u32> = known.chain(0..observed.kubernetes.current_replicas()).collect();
    let silent: Vec<String> = all.difference(&running).map(|ordinal| observed.id().pod(*ordinal)).collect();
    // A ready pod has a quorum, although the operator may not reach it.
    let has_quorum_elsewhere = observed.kubernetes.serving_pods().any(|ordinal| !running.contains(&ordinal));
    if running.is_empty()
        || silent.is_empty()
        || has_quorum_elsewhere
        || !nodes.successful().all(|(_, reply)| lacks_quorum(reply))
    {
        return None;
    }
    let needed = match observed.kubernetes.cluster.spec.effective_replication().member_count_quorum {
        MemberQuorum::Auto => all.len() / 2 + 1,
        MemberQuorum::Fixed(members) => members as usize,
    };
    let expectation = if running.len() < needed {
        format!("; a quorum needs {needed}")
    } else if observed.now.as_second() - since.as_second() <= SILENCE_LIMIT_SECONDS + TOLERANCE_SECONDS {
        format!("; they stop waiting after at most {SILENCE_LIMIT_SECONDS} s")
    } else {
        String::new()
    };
    let running = running.len();
    let all = all.len();
    let silent = silent.join(", ");
    Some(format!(
        "no quorum since {since}, so no key is served: {running} of {all} nodes are running and waiting for \
         {silent}{expectation}"
    ))
}

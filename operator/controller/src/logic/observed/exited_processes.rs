//! Determines which cache node processes have certainly exited, so that the others need not wait for them (rule O28,
//! ended processes).
//!
//! An *incarnation* of a member is one process from start to exit. Each has its own generation, while the pod's
//! name stays the same. So the order matters:
//!
//! 1. The nodes report the generation of a member that they can't reach.
//! 2. After that, its pod is read from the API server. If no process can run in it, that incarnation has exited.
//!
//! The reverse order has a race: pod 1 doesn't exist when it is read, is then created, and its process joins. The nodes
//! briefly report that new process as unreachable, and the operator would declare it dead.

use std::collections::BTreeSet;

use mizuya_wire::admin::{MemberState, MemberSummary, StatusReply};

use super::{nodes::NodeReplies, pod::PodState};

/// One incarnation of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation {
    /// The ordinal of the member's pod.
    pub member: u32,
    /// Unique per incarnation.
    pub generation: u64,
}

/// Returns the incarnations that are in some node's topology, but that no polled node can reach.
pub fn unreachable_incarnations(nodes: &NodeReplies) -> BTreeSet<Incarnation> {
    let incarnation =
        |summary: &MemberSummary| Some(Incarnation { member: nodes.ordinal(summary)?, generation: summary.generation });
    let replied = nodes.successful().map(|(member, reply)| Incarnation { member, generation: reply.generation });
    let heard = nodes.all_members().filter(|summary| summary.reachable).filter_map(incarnation);
    let heard: BTreeSet<Incarnation> = heard.chain(replied).collect();
    let silent =
        nodes.successful().flat_map(|(_, reply)| reply.members.iter().filter(|member| may_be_awaited(reply, member)));
    silent.filter_map(incarnation).filter(|incarnation| !heard.contains(incarnation)).collect()
}

/// Whether a node may be waiting for this member. A member that left for a restart is not waited for while the others
/// have a quorum.
fn may_be_awaited(reply: &StatusReply, member: &MemberSummary) -> bool {
    let has_quorum = reply.voters_reachable >= reply.member_quorum;
    // A peer that was configured and has never started has no generation.
    !member.reachable && member.generation != 0 && !(has_quorum && member.state() == MemberState::Away)
}

/// Whether no process can be running in this pod. A terminated container proves nothing, because the kubelet may have
/// restarted it already. Neither does a pod on an unreachable Kubernetes node.
pub fn cannot_have_a_process(pod: Option<&PodState>) -> bool {
    pod.is_none_or(|pod| pod.finished || pod.kubernetes_node.is_none())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        crd::{CacheCluster, CacheClusterSpec},
        logic::names::Identity,
    };

    struct Member {
        ordinal: u32,
        generation: u64,
        state: MemberState,
        is_heard: bool,
    }

    /// What a node replies.
    struct Reply {
        generation: u64,
        members: Vec<Member>,
        has_quorum: bool,
    }

    fn silent(replies: Vec<(u32, Reply)>) -> Vec<(u32, u64)> {
        let mut cluster = CacheCluster::new("a", CacheClusterSpec::default());
        cluster.metadata.namespace = Some("b".to_owned());
        let id = Identity::of(&cluster);
        let summary = |member: &Member| MemberSummary {
            name: id.member(member.ordinal),
            generation: member.generation,
            state: member.state.into(),
            reachable: member.is_heard,
            ..MemberSummary::default()
        };
        let replies: BTreeMap<u32, _> = replies
            .into_iter()
            .map(|(ordinal, reply)| {
                let members = reply.members.iter().map(summary).collect();
                let voters_reachable = if reply.has_quorum { 2 } else { 1 };
                let generation = reply.generation;
                (
                    ordinal,
                    Ok(StatusReply {
                        generation,
                        members,
                        member_quorum: 2,
                        voters_reachable,
                        ..StatusReply::default()
                    }),
                )
            })
            .collect();
        let found = unreachable_incarnations(&NodeReplies::new(id.clone(), replies));
        found.into_iter().map(|incarnation| (incarnation.member, incarnation.generation)).collect()
    }

    #[test]
    fn an_incarnation_is_unreachable_if_no_node_reaches_it() {
        use MemberState::{Active, Away, Down};
        let reply = |generation, members| Reply { generation, members, has_quorum: true };
        let heard = |ordinal, generation| Member { ordinal, generation, state: Active, is_heard: true };
        let unheard = |ordinal, generation, state| Member { ordinal, generation, state, is_heard: false };
        let cases = [
            ("it crashed", vec![(0, reply(10, vec![heard(0, 10), unheard(1, 11, Active)]))], vec![(1, 11)]),
            (
                "another node hears it",
                vec![
                    (0, reply(10, vec![heard(0, 10), unheard(1, 11, Active), heard(2, 12)])),
                    (2, reply(12, vec![heard(0, 10), heard(1, 11), heard(2, 12)])),
                ],
                vec![],
            ),
            (
                "it replied itself",
                vec![(0, reply(10, vec![heard(0, 10), unheard(1, 11, Active)])), (1, reply(11, vec![]))],
                vec![],
            ),
            (
                "only the run after it replied",
                vec![(0, reply(10, vec![heard(0, 10), unheard(1, 11, Down)])), (1, reply(21, vec![]))],
                vec![(1, 11)],
            ),
            ("it left for a restart", vec![(0, reply(10, vec![heard(0, 10), unheard(1, 11, Away)]))], vec![]),
            ("it has never started", vec![(0, reply(10, vec![heard(0, 10), unheard(1, 0, Down)]))], vec![]),
        ];
        for (what, replies, expected) in cases {
            assert_eq!(silent(replies), expected, "{what}");
        }
        let waiting = Reply { generation: 10, members: vec![heard(0, 10), unheard(1, 11, Away)], has_quorum: false };
        assert_eq!(
            silent(vec![(0, waiting)]),
            [(1, 11)],
            "it left for a restart, and the others are too few without it"
        );
    }

    #[test]
    fn only_a_pod_that_cannot_have_a_process_proves_an_exit() {
        let pod = |node: Option<&str>, phase: &str, container: &str| {
            let status = serde_json::json!({
                "phase": phase,
                "containerStatuses": [{ "name": "node", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                    "state": { container: if container == "terminated" { serde_json::json!({ "exitCode": 1 }) } else { serde_json::json!({}) } } }],
            });
            let pod = serde_json::json!({ "metadata": { "name": "a-1" }, "spec": { "nodeName": node, "containers": [] }, "status": status });
            PodState::of(&serde_json::from_value(pod).unwrap())
        };
        let ended = |pod: &PodState| cannot_have_a_process(Some(pod));
        assert!(cannot_have_a_process(None));
        assert!(ended(&pod(None, "Pending", "waiting")));
        assert!(ended(&pod(Some("machine"), "Failed", "terminated")));
        assert!(ended(&pod(Some("machine"), "Succeeded", "terminated")));
        assert!(!ended(&pod(Some("machine"), "Running", "terminated")), "the kubelet may have started the next one");
        assert!(!ended(&pod(Some("machine"), "Running", "running")), "perhaps on a Kubernetes node that is lost");
        assert!(!ended(&pod(Some("machine"), "Pending", "waiting")), "it may have started");
    }
}

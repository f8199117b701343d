//! `/_stats`: status and statistics as JSON, with the owners of each partition.

use mizuya_wire::admin::{MemberSummary, Problem, StatusReply, TopologyReply, Totals};
use serde::Serialize;

use super::metrics::state_name;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Stats {
    member: String,
    mode: String,
    version: String,
    ready: bool,
    not_ready_because: String,
    #[serde(flatten)]
    totals: Totals,
    hit_ratio: Option<f64>,
    cluster_id: String,
    epoch: u64,
    peer_protocol: u32,
    coordinator: String,
    partitions_short_of_copies: u32,
    partitions_unavailable: u32,
    problems: Vec<Problem>,
    members: Vec<Member>,
    topology: Topology,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    name: String,
    state: String,
    reachable: bool,
    primaries: u32,
    replicas: u32,
    replicas_syncing: u32,
    #[serde(flatten)]
    totals: Totals,
}

#[derive(Serialize)]
struct Topology {
    epoch: u64,
    partitions: Vec<Owners>,
}

/// Members by name, the primary first.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Owners {
    partition: u32,
    in_sync: Vec<String>,
    syncing: Vec<String>,
}

impl Stats {
    pub(super) fn new(status: StatusReply, topology: &TopologyReply) -> Self {
        let totals = status.totals.unwrap_or_default();
        Self {
            member: status.member,
            mode: status.mode,
            version: status.program_version,
            ready: status.ready,
            not_ready_because: status.not_ready_because,
            totals,
            hit_ratio: hit_ratio(totals.hits, totals.misses),
            cluster_id: status.cluster_id,
            epoch: status.epoch,
            peer_protocol: status.peer_protocol,
            coordinator: status.coordinator,
            partitions_short_of_copies: status.partitions_short_of_copies,
            partitions_unavailable: status.partitions_unavailable,
            problems: status.problems,
            members: status.members.into_iter().map(Member::new).collect(),
            topology: Topology::new(topology),
        }
    }
}

impl Member {
    fn new(member: MemberSummary) -> Self {
        let MemberSummary { name, state, reachable, primaries, replicas, replicas_syncing, totals, .. } = member;
        let (state, totals) = (state_name(state), totals.unwrap_or_default());
        Self { name, state, reachable, primaries, replicas, replicas_syncing, totals }
    }
}

impl Topology {
    fn new(topology: &TopologyReply) -> Self {
        let name = |index: &u32| topology.members.get(*index as usize).cloned().unwrap_or_default();
        let partitions = topology.partitions.iter().map(|owners| Owners {
            partition: owners.partition,
            in_sync: owners.in_sync.iter().map(name).collect(),
            syncing: owners.syncing.iter().map(name).collect(),
        });
        Self { epoch: topology.epoch, partitions: partitions.collect() }
    }
}

/// Share of reads that found a value; null before the first read.
pub(super) fn hit_ratio(hits: u64, misses: u64) -> Option<f64> {
    let reads = hits + misses;
    (reads > 0).then(|| hits as f64 / reads as f64)
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::PartitionOwners;
    use serde_json::json;

    use super::*;

    #[test]
    fn owners_are_names_and_the_ratio_is_null_before_the_first_read() {
        let status =
            StatusReply { totals: Some(Totals { hits: 3, misses: 1, ..Totals::default() }), ..StatusReply::default() };
        let topology = TopologyReply {
            epoch: 4,
            members: vec!["a".to_owned(), "b".to_owned()],
            partitions: vec![PartitionOwners { partition: 0, in_sync: vec![1, 0], syncing: vec![9] }],
        };
        let json = json!(Stats::new(status, &topology));
        assert_eq!((&json["hits"], &json["protectedEvictions"]), (&json!(3), &json!(0)));
        assert_eq!(json["hitRatio"], 0.75);
        assert_eq!(json["topology"]["partitions"][0]["inSync"], json!(["b", "a"]));
        assert_eq!(hit_ratio(0, 0), None);
    }
}

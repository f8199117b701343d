//! The JSON of `/_stats`: one node's view of itself and of its cluster. Has no key names and no secrets.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::admin::{
    ClientTraffic, MemberState, MemberSummary, Problem, RuleCompression, SizingWindow, StatusReply, TopologyReply,
    Totals, Transfer,
};
use crate::sizing::{
    self,
    verdict::{Assessment, DEFAULT_EXTRA_MISSES, Occupancy, assess},
};

/// Fields without a description are those of [`StatusReply`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[expect(missing_docs, reason = "see StatusReply")]
pub struct Stats {
    pub member: String,
    pub mode: String,
    pub version: String,
    pub environment: String,
    pub ready: bool,
    pub not_ready_because: String,
    /// This node's totals.
    #[serde(flatten)]
    pub totals: Totals,
    /// This node's hit ratio. Null before the first read.
    pub hit_ratio: Option<f64>,
    /// Traffic of the clients that are connected to this node.
    pub traffic: ClientTraffic,
    pub cluster_id: String,
    pub epoch: u64,
    pub peer_protocol: u32,
    pub coordinator: String,
    /// The configured number of copies of each key.
    pub factor: u32,
    pub member_quorum: u32,
    pub voters_reachable: u32,
    pub partitions_under_replicated: u32,
    pub partitions_unavailable: u32,
    pub partitions_moving: u32,
    pub transfer: Option<Transfer>,
    pub problems: Vec<Problem>,
    pub compression: Vec<RuleCompression>,
    pub members: Vec<Member>,
    /// The miss-ratio curve of the whole cluster over up to an hour. Null without recent reads.
    pub sizing: Option<SizingWindow>,
    /// Whether the cache is large enough, by the default of `sizing.maxMissesAboveBestPercent`.
    pub size: Assessment,
    pub topology: Topology,
    /// The DNS names of the certificate that clients get. Null without TLS.
    pub certificate_names: Option<Vec<String>>,
    pub origins: Vec<OriginTraffic>,
}

/// One node's counters for an HTTP service in `origins`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OriginTraffic {
    /// As in the settings.
    pub name: String,
    /// Requests received from clients.
    pub requests: u64,
    /// Requests that failed because no connection to the service could be opened, which includes DNS and TLS.
    pub connect_failures: u64,
    /// The cause of the last such failure.
    pub connect_error: String,
    /// The most frequent unknown headers, which are part of the key, with the number of requests that had each.
    pub keyed_headers: BTreeMap<String, u64>,
}

/// Fields are those of [`MemberSummary`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[expect(missing_docs, reason = "see MemberSummary")]
pub struct Member {
    pub name: String,
    /// See [`state_name`].
    pub state: String,
    pub zone: String,
    pub reachable: bool,
    pub primaries: u32,
    pub replicas: u32,
    pub replicas_syncing: u32,
    #[serde(flatten)]
    pub totals: Totals,
}

/// The committed placement of all partitions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Topology {
    /// Increases with each topology change.
    pub epoch: u64,
    /// Ordered by partition number.
    pub partitions: Vec<Owners>,
}

/// The members that hold a partition, by name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owners {
    /// The partition number, starting at 0.
    pub partition: u32,
    /// Members with an in-sync copy, the primary first.
    pub in_sync: Vec<String>,
    /// Members that are still receiving their copy.
    pub syncing: Vec<String>,
}

impl Stats {
    /// Combines what one node reports.
    pub fn new(status: StatusReply, topology: &TopologyReply, traffic: ClientTraffic) -> Self {
        let totals = status.totals.unwrap_or_default();
        let windows = sizing::recent(&status.sizing_windows, Duration::from_hours(1));
        let reporting = status.members.iter().filter(|member| member.reachable).filter_map(|it| it.totals.as_ref());
        let occupancy = Occupancy::of(reporting.filter(|totals| totals.max_bytes > 0));
        Self {
            member: status.member,
            mode: status.mode,
            version: status.program_version,
            environment: status.environment,
            ready: status.ready,
            not_ready_because: status.not_ready_because,
            totals,
            hit_ratio: hit_ratio(totals.hits, totals.misses),
            traffic,
            cluster_id: status.cluster_id,
            epoch: status.epoch,
            peer_protocol: status.peer_protocol,
            coordinator: status.coordinator,
            factor: status.settings.unwrap_or_default().factor,
            member_quorum: status.member_quorum,
            voters_reachable: status.voters_reachable,
            partitions_under_replicated: status.partitions_under_replicated,
            partitions_unavailable: status.partitions_unavailable,
            partitions_moving: status.partitions_moving,
            transfer: status.transfer,
            problems: status.problems,
            compression: status.compression,
            members: status.members.into_iter().map(Member::new).collect(),
            sizing: SizingWindow::merged(windows),
            size: assess(windows, occupancy, DEFAULT_EXTRA_MISSES),
            topology: Topology::new(topology),
            certificate_names: None,
            origins: Vec::new(),
        }
    }
}

impl RuleCompression {
    /// Sums the figures of each prefix, and orders them by prefix.
    pub fn merged<'a>(rules: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums = BTreeMap::new();
        for rule in rules {
            let sum =
                sums.entry(&rule.prefix).or_insert_with(|| Self { prefix: rule.prefix.clone(), ..Self::default() });
            sum.bytes += rule.bytes;
            sum.saved_bytes += rule.saved_bytes;
            sum.written_bytes += rule.written_bytes;
            sum.is_at_limit |= rule.is_at_limit;
        }
        sums.into_values().collect()
    }

    /// Returns how many times more memory the entries would take without compression, or `None` if there are none.
    pub fn ratio(&self) -> Option<f64> {
        (self.bytes > 0).then(|| (self.bytes + self.saved_bytes) as f64 / self.bytes as f64)
    }
}

impl Member {
    fn new(member: MemberSummary) -> Self {
        Self {
            name: member.name,
            state: state_name(member.state),
            zone: member.zone,
            reachable: member.reachable,
            primaries: member.primaries,
            replicas: member.replicas,
            replicas_syncing: member.replicas_syncing,
            totals: member.totals.unwrap_or_default(),
        }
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

/// A [`MemberState`] in lower case, such as `active`.
pub fn state_name(state: i32) -> String {
    let name = MemberState::try_from(state).unwrap_or_default().as_str_name();
    name.trim_start_matches("MEMBER_STATE_").to_lowercase()
}

/// Computes the hit ratio. Returns `None` before the first read.
pub fn hit_ratio(hits: u64, misses: u64) -> Option<f64> {
    let reads = hits + misses;
    (reads > 0).then(|| hits as f64 / reads as f64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admin::PartitionOwners;

    #[test]
    fn owners_are_names_and_the_ratio_is_null_before_the_first_read() {
        let status =
            StatusReply { totals: Some(Totals { hits: 3, misses: 1, ..Totals::default() }), ..StatusReply::default() };
        let topology = TopologyReply {
            epoch: 4,
            members: vec!["a".to_owned(), "b".to_owned()],
            partitions: vec![PartitionOwners { partition: 0, in_sync: vec![1, 0], syncing: vec![9] }],
        };
        let json = json!(Stats::new(status, &topology, ClientTraffic::default()));
        assert_eq!((&json["hits"], &json["protectedEvictions"]), (&json!(3), &json!(0)));
        assert_eq!(json["hitRatio"], 0.75);
        assert_eq!(json["topology"]["partitions"][0]["inSync"], json!(["b", "a"]));
        assert_eq!(hit_ratio(0, 0), None);
    }
}

//! A topology as clients of Redis Cluster see it.

use mizuya_cluster::{
    membership::member::{Generation, Past, ProtocolRange},
    topology::{Ballot, LiveSettings},
};
use mizuya_store::version::PartitionEpoch;

use super::*;

fn member(id: u32, name: &str, state: MemberState) -> Member {
    Member {
        id: MemberId(id),
        name: MemberName::from(name),
        generation: Generation(1),
        state,
        has_vote: true,
        client_port: 3320,
        peer_port: 3322,
        zone: String::new(),
        machine: String::new(),
        is_arbiter: false,
        has_volume: false,
        past: Past::default(),
        protocols: ProtocolRange::SUPPORTED,
    }
}

fn topology(copies: &[&[(u32, bool)]]) -> Topology {
    let assignment = |copies: &&[(u32, bool)]| Assignment {
        epoch: PartitionEpoch(1),
        empty_since: 1,
        copies: copies
            .iter()
            .map(|(id, in_sync)| {
                let mark = if *in_sync { SyncState::InSync } else { SyncState::Building };
                Copy::new(MemberId(*id), mark, 1)
            })
            .collect(),
        ..Assignment::default()
    };
    Topology {
        cluster: ClusterId(0xabc),
        ballot: Ballot { counter: 7, proposer: 1 },
        hash_seed: 0,
        live: LiveSettings::default(),
        quorum: 1,
        next_member: 4,
        members: vec![
            member(1, "x-0", MemberState::Active),
            member(2, "x-1", MemberState::Active),
            member(3, "x-2", MemberState::Down),
        ],
        partitions: copies.iter().map(assignment).collect(),
        closed: false,
        queued_builds: 0,
    }
}

#[test]
fn neighbouring_partitions_with_the_same_in_sync_copies_are_one_range() {
    let topology = topology(&[&[(1, true), (2, true)], &[(1, true), (2, true)], &[(2, true), (1, false)], &[]]);
    let found: Vec<_> =
        in_sync_ranges(&topology).into_iter().map(|range| (range.first, range.last, range.copies)).collect();
    let ids = |ids: &[u32]| ids.iter().copied().map(MemberId).collect::<Vec<_>>();
    assert_eq!(found, [(0, 8191, ids(&[1, 2])), (8192, 12_287, ids(&[2]))]);
    assert!(info(Some(&topology)).starts_with("cluster_state:fail\r\ncluster_slots_assigned:12288\r\n"));
}

#[test]
fn nodes_have_lasting_ids_and_the_slots_of_their_primaries() {
    let topology = topology(&[&[(1, true), (2, true)], &[(2, true)], &[(1, true)], &[(1, true), (2, true)]]);
    let id = |name: &str| node_id(topology.cluster, &MemberName::from(name));
    assert_eq!(id("x-0").len(), 40);
    assert_ne!(id("x-0"), id("x-1"));
    assert_eq!(
        nodes(&topology, &MemberName::from("x-1")),
        format!(
            "{} x-0:3320@3322 master - 0 0 7 connected 0-4095 8192-16383\n\
             {} x-1:3320@3322 myself,master - 0 0 7 connected 4096-8191\n\
             {} x-2:3320@3322 master,fail - 0 0 7 disconnected\n",
            id("x-0"),
            id("x-1"),
            id("x-2")
        )
    );
    assert_eq!(shards(&topology).len(), 3);
    assert_eq!(slots(&topology).len(), 4);
    assert!(info(Some(&topology)).starts_with("cluster_state:ok\r\n"));
}

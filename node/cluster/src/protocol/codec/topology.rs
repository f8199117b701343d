//! Converts topologies, recovery reports and topology change requests to and from protobuf.

use std::sync::Arc;

use mizuya_settings::{ReadFrom, quorum::MemberQuorum};
use mizuya_store::version::PartitionEpoch;
use mizuya_wire::peer as wire;

use super::{Malformed, ballot_in, ballot_out, need, partition_in, small, version_in, version_out};
use crate::{
    membership::member::{Generation, Intent, Member, MemberId, MemberName, MemberState, Past, ProtocolRange},
    protocol::message::TopologyChange,
    topology::{
        Assignment, ClusterId, Copy, LiveSettings, Purpose, SyncState, Topology,
        copy_report::{CopyId, Demotion},
        difference::Difference,
        memory_map::Size,
        saved_state::{SavedPartition, SavedState, SnapshotIndex},
    },
};

pub(super) fn cluster_out(cluster: ClusterId) -> wire::ClusterId {
    wire::ClusterId { high: (cluster.0 >> 64) as u64, low: cluster.0 as u64 }
}

pub(super) fn cluster_in(cluster: wire::ClusterId) -> ClusterId {
    ClusterId(u128::from(cluster.high) << 64 | u128::from(cluster.low))
}

pub fn topology_out(topology: &Topology) -> wire::Topology {
    wire::Topology {
        cluster: Some(cluster_out(topology.cluster)),
        ballot: Some(ballot_out(topology.ballot)),
        hash_seed: topology.hash_seed,
        live: Some(live_out(topology.live)),
        quorum: topology.quorum,
        next_member: topology.next_member,
        members: topology.members.iter().map(member_out).collect(),
        partitions: topology.partitions.iter().map(assignment_out).collect(),
        closed: topology.closed,
        queued_builds: topology.queued_builds,
    }
}

pub fn topology_in(topology: wire::Topology) -> Result<Topology, Malformed> {
    let partitions = topology.partitions.len();
    if partitions == 0 || u16::try_from(partitions).is_err() {
        return Err(Malformed::Range("partitions", partitions as u64));
    }
    parts_in(topology)
}

pub(super) fn difference_out(difference: &Difference) -> wire::ProposeChange {
    wire::ProposeChange {
        base: Some(ballot_out(difference.base)),
        next: Some(topology_out(&difference.next)),
        changed: difference.changed.iter().map(|partition| u32::from(partition.0)).collect(),
    }
}

pub(super) fn difference_in(change: wire::ProposeChange) -> Result<Difference, Malformed> {
    Ok(Difference {
        base: ballot_in(need(change.base, "base")?),
        next: parts_in(need(change.next, "next")?)?,
        changed: change.changed.into_iter().map(partition_in).collect::<Result<_, _>>()?,
    })
}

fn parts_in(topology: wire::Topology) -> Result<Topology, Malformed> {
    Ok(Topology {
        cluster: cluster_in(need(topology.cluster, "cluster")?),
        ballot: ballot_in(need(topology.ballot, "epoch")?),
        hash_seed: topology.hash_seed,
        live: live_in(need(topology.live, "live")?),
        quorum: topology.quorum,
        next_member: topology.next_member,
        members: topology.members.into_iter().map(member_in).collect::<Result<_, _>>()?,
        partitions: topology.partitions.into_iter().map(assignment_in).collect(),
        closed: topology.closed,
        queued_builds: topology.queued_builds,
    })
}

pub(super) fn saved_out(saved: &SavedState) -> wire::SavedState {
    let partition = |kept: &SavedPartition| wire::SavedPartition {
        partition: u32::from(kept.partition.0),
        last: Some(version_out(kept.last)),
        final_of: kept.final_of.map(|id| id.0),
        digest: kept.digest,
        keys: kept.size.keys,
        bytes: kept.size.bytes,
        protected_bytes: kept.size.protected_bytes,
        pinned_bytes: kept.size.pinned_bytes,
    };
    wire::SavedState {
        topology: saved.topology.as_deref().map(topology_out),
        cluster: Some(cluster_out(saved.snapshot.cluster)),
        snapshot: saved.snapshot.partitions.iter().map(partition).collect(),
    }
}

pub(super) fn saved_in(saved: wire::SavedState) -> Result<SavedState, Malformed> {
    let partition = |kept: wire::SavedPartition| {
        Ok(SavedPartition {
            partition: partition_in(kept.partition)?,
            last: version_in(need(kept.last, "last")?),
            final_of: kept.final_of.map(MemberId),
            digest: kept.digest,
            size: Size {
                bytes: kept.bytes,
                protected_bytes: kept.protected_bytes,
                pinned_bytes: kept.pinned_bytes,
                keys: kept.keys,
            },
        })
    };
    let mut partitions = saved.snapshot.into_iter().map(partition).collect::<Result<Vec<_>, Malformed>>()?;
    partitions.sort_by_key(|kept| kept.partition);
    Ok(SavedState {
        topology: saved.topology.map(|topology| topology_in(topology).map(Arc::new)).transpose()?,
        snapshot: Arc::new(SnapshotIndex { cluster: cluster_in(saved.cluster.unwrap_or_default()), partitions }),
    })
}

fn member_out(member: &Member) -> wire::Member {
    wire::Member {
        id: member.id.0,
        name: member.name.as_str().to_owned(),
        generation: member.generation.0,
        state: state_out(member.state).into(),
        client_port: u32::from(member.client_port),
        peer_port: u32::from(member.peer_port),
        zone: member.zone.clone(),
        protocols: Some(protocols_out(member.protocols)),
        without_vote: !member.has_vote,
        machine: member.machine.clone(),
        is_arbiter: member.is_arbiter,
        has_volume: member.has_volume,
        past_ids: member.past.ids.iter().map(|id| id.0).collect(),
        rejoins: member.past.rejoins,
        has_left: member.past.has_left,
    }
}

fn member_in(member: wire::Member) -> Result<Member, Malformed> {
    let state = state_in(member.state)?;
    Ok(Member {
        id: MemberId(member.id),
        name: MemberName::from(member.name.as_str()),
        generation: Generation(member.generation),
        state,
        has_vote: !member.without_vote && state != MemberState::Joining,
        client_port: small(member.client_port, "client_port")?,
        peer_port: small(member.peer_port, "peer_port")?,
        zone: member.zone,
        protocols: protocols_in(member.protocols)?,
        machine: member.machine,
        is_arbiter: member.is_arbiter,
        has_volume: member.has_volume,
        past: Past {
            ids: member.past_ids.into_iter().map(MemberId).collect(),
            rejoins: member.rejoins,
            has_left: member.has_left,
        },
    })
}

pub(super) fn protocols_out(range: ProtocolRange) -> wire::ProtocolRange {
    wire::ProtocolRange { oldest: range.oldest, newest: range.newest }
}

pub(super) fn protocols_in(range: Option<wire::ProtocolRange>) -> Result<ProtocolRange, Malformed> {
    let range = need(range, "protocols")?;
    Ok(ProtocolRange { oldest: range.oldest, newest: range.newest })
}

fn state_out(state: MemberState) -> wire::MemberState {
    match state {
        MemberState::Joining => wire::MemberState::Joining,
        MemberState::Active => wire::MemberState::Active,
        MemberState::Cordoned => wire::MemberState::Cordoned,
        MemberState::Leaving(Intent::Restart) => wire::MemberState::LeavingRestart,
        MemberState::Leaving(Intent::Depart) => wire::MemberState::LeavingDepart,
        MemberState::Away => wire::MemberState::Away,
        MemberState::Down => wire::MemberState::Down,
    }
}

fn state_in(state: i32) -> Result<MemberState, Malformed> {
    match wire::MemberState::try_from(state) {
        Ok(wire::MemberState::Joining) => Ok(MemberState::Joining),
        Ok(wire::MemberState::Active) => Ok(MemberState::Active),
        Ok(wire::MemberState::Cordoned) => Ok(MemberState::Cordoned),
        Ok(wire::MemberState::LeavingRestart) => Ok(MemberState::Leaving(Intent::Restart)),
        Ok(wire::MemberState::LeavingDepart) => Ok(MemberState::Leaving(Intent::Depart)),
        Ok(wire::MemberState::Away) => Ok(MemberState::Away),
        Ok(wire::MemberState::Down) => Ok(MemberState::Down),
        Ok(wire::MemberState::Unspecified) | Err(_) => Err(Malformed::Range("state", u64::from(state.unsigned_abs()))),
    }
}

fn assignment_out(assignment: &Assignment) -> wire::Assignment {
    let copy = |copy: &Copy| wire::Copy {
        member: copy.member.0,
        in_sync: copy.in_sync(),
        since: copy.since,
        eligible: copy.sync_state == SyncState::Eligible,
        stands_in: copy.purpose != Purpose::Home,
        may_evict: copy.purpose == Purpose::Repair,
    };
    wire::Assignment {
        epoch: assignment.epoch.0,
        empty_since: assignment.empty_since,
        copies: assignment.copies.iter().map(copy).collect(),
        former_primary: assignment.former_primary.map(|member| member.0),
        former_epoch: assignment.former_epoch.0,
        reserved_for: assignment.reserved.iter().map(|member| member.0).collect(),
        lacks_memory: assignment.lacks_memory,
        closed_at: assignment.closed_at.map(version_out),
    }
}

fn assignment_in(assignment: wire::Assignment) -> Assignment {
    let mark = |copy: &wire::Copy| match (copy.in_sync, copy.eligible) {
        (true, _) => SyncState::InSync,
        (false, true) => SyncState::Eligible,
        (false, false) => SyncState::Building,
    };
    let purpose = |copy: &wire::Copy| match (copy.stands_in, copy.may_evict) {
        (false, _) => Purpose::Home,
        (true, false) => Purpose::Spare,
        (true, true) => Purpose::Repair,
    };
    let copy = |copy: wire::Copy| Copy {
        purpose: purpose(&copy),
        ..Copy::new(MemberId(copy.member), mark(&copy), copy.since)
    };
    Assignment {
        epoch: PartitionEpoch(assignment.epoch),
        empty_since: assignment.empty_since,
        copies: assignment.copies.into_iter().map(copy).collect(),
        former_primary: assignment.former_primary.map(MemberId),
        former_epoch: PartitionEpoch(assignment.former_epoch),
        reserved: assignment.reserved_for.into_iter().map(MemberId).collect(),
        lacks_memory: assignment.lacks_memory,
        closed_at: assignment.closed_at.map(version_in),
    }
}

fn live_out(live: LiveSettings) -> wire::LiveSettings {
    wire::LiveSettings {
        generation: live.generation,
        factor: live.factor,
        read_quorum: live.read_quorum,
        write_quorum: live.write_quorum,
        member_quorum: live.member_quorum.to_wire(),
        reads_from_nearest: live.read_from == ReadFrom::Nearest,
    }
}

fn live_in(live: wire::LiveSettings) -> LiveSettings {
    LiveSettings {
        generation: live.generation,
        factor: live.factor,
        read_quorum: live.read_quorum,
        write_quorum: live.write_quorum,
        member_quorum: MemberQuorum::from_wire(live.member_quorum),
        read_from: ReadFrom::from_wire(live.reads_from_nearest),
    }
}

pub(super) fn change_out(change: TopologyChange) -> wire::TopologyChange {
    use wire::topology_change::Kind;
    let kind = match change {
        TopologyChange::SetState(member, state) => {
            Kind::SetState(wire::SetState { member: member.as_str().to_owned(), state: state_out(state).into() })
        }
        TopologyChange::Forget(member) => Kind::Forget(member.as_str().to_owned()),
        TopologyChange::Settings(live) => Kind::Settings(live_out(live)),
        TopologyChange::CopyInSync(claim) => Kind::CopyInSync(claim_out(claim)),
        TopologyChange::Close => Kind::Close(true),
        TopologyChange::CopyWanted(partition) => Kind::CopyWanted(partition.0.into()),
        TopologyChange::CopyLost(claim, Demotion::Dropped) => Kind::CopyDropped(claim_out(claim)),
        TopologyChange::CopyLost(claim, lost) => {
            Kind::CopyLost(wire::Claim { keeps: lost == Demotion::Silent, ..claim_out(claim) })
        }
    };
    wire::TopologyChange { kind: Some(kind) }
}

/// Returns `None` for a kind that only newer versions know.
pub(super) fn change_in(change: wire::TopologyChange) -> Result<Option<TopologyChange>, Malformed> {
    use wire::topology_change::Kind;
    let Some(kind) = change.kind else { return Ok(None) };
    Ok(Some(match kind {
        Kind::SetState(set) => TopologyChange::SetState(MemberName::from(set.member.as_str()), state_in(set.state)?),
        Kind::Forget(member) => TopologyChange::Forget(MemberName::from(member.as_str())),
        Kind::Settings(live) => TopologyChange::Settings(live_in(live)),
        Kind::CopyInSync(claim) => TopologyChange::CopyInSync(claim_in(claim)?),
        Kind::Close(_) => TopologyChange::Close,
        Kind::CopyWanted(partition) => TopologyChange::CopyWanted(partition_in(partition)?),
        Kind::CopyDropped(claim) => TopologyChange::CopyLost(claim_in(claim)?, Demotion::Dropped),
        Kind::CopyLost(claim) => {
            let lost = if claim.keeps { Demotion::Silent } else { Demotion::Diverged };
            TopologyChange::CopyLost(claim_in(claim)?, lost)
        }
    }))
}

fn claim_out(claim: CopyId) -> wire::Claim {
    wire::Claim {
        partition: u32::from(claim.partition.0),
        epoch: claim.epoch.0,
        member: claim.member.0,
        since: claim.since,
        keeps: false,
    }
}

fn claim_in(claim: wire::Claim) -> Result<CopyId, Malformed> {
    Ok(CopyId {
        partition: partition_in(claim.partition)?,
        epoch: PartitionEpoch(claim.epoch),
        member: MemberId(claim.member),
        since: claim.since,
    })
}

//! `CLUSTER`: the committed topology, in the formats of Redis Cluster. Only in-sync copies are listed, and a client
//! that can't reach the nodes by their names sees one node with all slots (rule C5, cluster commands).

use std::{fmt::Write, sync::Arc};

use bytes::Bytes;
use mizuya_cluster::{
    membership::member::{Member, MemberId, MemberName, MemberState},
    replica::not_a_member,
    topology::{Assignment, ClusterId, Copy, SyncState, Topology},
};
use mizuya_store::{
    partition::{Partition, SLOTS, slot, slots_of},
    resp::Reply,
};

use super::{CommandContext, help, subcommand};
use crate::access::addresses::{ConnectionEnds, Endpoint, single_endpoint};

const HELP: &[&str] = &[
    "INFO",
    "    Return information about the cluster.",
    "KEYSLOT <key>",
    "    Return the hash slot for <key>.",
    "MYID",
    "    Return the node id.",
    "NODES",
    "    Return cluster configuration seen by node. Output format:",
    "    <id> <ip:port> <flags> <master> <pings> <pongs> <epoch> <link> <slot> ...",
    "SHARDS",
    "    Return information about slot range mappings and the nodes associated with them.",
    "SLOTS",
    "    Return information about slots range mappings. Each range is made of:",
    "    start, end, master and replicas IP addresses, ports and ids",
];

/// CLUSTER subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let committed = context.backend.node().routing().topology.clone();
    let (topology, own) = &client_view(context, committed.clone());
    let topology = topology.as_deref();
    // Clients look for this node in the reply, and take an empty one for a cluster without slots.
    let if_member = |reply: &dyn Fn(&Topology) -> Reply| {
        topology.filter(|topology| topology.named(own).is_some()).map_or_else(not_a_member, reply)
    };
    match &subcommand(args)[..] {
        "info" => Reply::Verbatim(info(committed.as_deref())),
        "keyslot" => Reply::Integer(slot(&args[2]).into()),
        "myid" => Reply::text(&node_id(topology.map_or(ClusterId(0), |topology| topology.cluster), own)),
        "nodes" => if_member(&|topology| Reply::Verbatim(nodes(topology, own))),
        "shards" => if_member(&|topology| Reply::Array(shards(topology))),
        "slots" => if_member(&|topology| Reply::Array(slots(topology))),
        _ => help("CLUSTER", HELP),
    }
}

/// Returns the topology and this node's name, as the client sees them.
fn client_view(context: &CommandContext<'_>, topology: Option<Arc<Topology>>) -> (Option<Arc<Topology>>, MemberName) {
    let own = &context.backend.identity().name;
    let client = context.client;
    let ends = ConnectionEnds { peer: client.peer().ip(), local: client.local_address(), node_name: own.as_str() };
    let Some(endpoint) = single_endpoint(&context.access.connections.settings(), ends) else {
        return (topology, own.clone());
    };
    let topology = topology.and_then(|topology| single_node(&topology, &endpoint)).map(Arc::new);
    (topology, MemberName::from(endpoint.host.as_str()))
}

/// Builds a topology of one member at `endpoint` that owns all slots. It is identical on every node, so the client may
/// reach any of them.
fn single_node(topology: &Topology, endpoint: &Endpoint) -> Option<Topology> {
    let member = Member {
        name: MemberName::from(endpoint.host.as_str()),
        client_port: endpoint.port,
        state: MemberState::Active,
        is_arbiter: false,
        has_volume: false,
        ..topology.members.first()?.clone()
    };
    let copy = Copy::new(member.id, SyncState::InSync, 0);
    let all_slots = Assignment { copies: [copy].into_iter().collect(), ..topology.partitions.first()?.clone() };
    Some(Topology { members: vec![member], partitions: vec![all_slots], ..*topology })
}

/// Returns a member's Redis node ID of 40 hex digits: the cluster's id, then the 32-bit FNV-1a hash of the name. A pod
/// keeps its ID across restarts, and IDs differ between clusters.
fn node_id(cluster: ClusterId, name: &MemberName) -> String {
    let hash =
        name.as_str().bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    format!("{:032x}{hash:08x}", cluster.0)
}

/// Consecutive slots with the same copies.
struct Range {
    first: u16,
    last: u16,
    /// The in-sync copies, the primary first.
    copies: Vec<MemberId>,
}

/// The ranges of all partitions that have a copy, in order.
fn ranges(topology: &Topology, copies: impl Fn(Partition) -> Vec<MemberId>) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for partition in (0..topology.partition_count()).map(Partition) {
        let slots = slots_of(partition, topology.partition_count());
        let copies = copies(partition);
        match ranges.last_mut() {
            _ if slots.is_empty() || copies.is_empty() => {}
            Some(range) if range.last + 1 == slots.start && range.copies == copies => range.last = slots.end - 1,
            _ => ranges.push(Range { first: slots.start, last: slots.end - 1, copies }),
        }
    }
    ranges
}

fn in_sync_ranges(topology: &Topology) -> Vec<Range> {
    ranges(topology, |partition| topology.running(topology.assignment(partition)).collect())
}

fn slots(topology: &Topology) -> Vec<Reply> {
    let node = |member: &Member| {
        Reply::Array(vec![
            Reply::text(member.name.as_str()),
            Reply::Integer(member.client_port.into()),
            Reply::text(&node_id(topology.cluster, &member.name)),
            Reply::Map(Vec::new()),
        ])
    };
    let row = |range: Range| {
        let nodes = range.copies.iter().filter_map(|id| topology.member(*id)).map(node);
        let bounds = [range.first, range.last].map(|slot| Reply::Integer(slot.into()));
        Reply::Array(bounds.into_iter().chain(nodes).collect())
    };
    in_sync_ranges(topology).into_iter().map(row).collect()
}

/// A shard is all slots with the same copies in the same order.
fn shards(topology: &Topology) -> Vec<Reply> {
    let mut shards: Vec<(Vec<MemberId>, Vec<Reply>)> = Vec::new();
    for range in in_sync_ranges(topology) {
        let bounds = [range.first, range.last].map(|slot| Reply::Integer(slot.into()));
        match shards.iter_mut().find(|(copies, _)| *copies == range.copies) {
            Some((_, slots)) => slots.extend(bounds),
            None => shards.push((range.copies, bounds.to_vec())),
        }
    }
    let shard = |(copies, slots): (Vec<MemberId>, Vec<Reply>)| {
        let node = |(place, id): (usize, &MemberId)| Some(shard_node(topology, topology.member(*id)?, place));
        let nodes = Reply::Array(copies.iter().enumerate().filter_map(node).collect());
        Reply::Map(vec![(Reply::text("slots"), Reply::Array(slots)), (Reply::text("nodes"), nodes)])
    };
    shards.into_iter().map(shard).collect()
}

fn shard_node(topology: &Topology, member: &Member, place: usize) -> Reply {
    let text = |name: &str, value: &str| (Reply::text(name), Reply::text(value));
    let number = |name: &str, value: i64| (Reply::text(name), Reply::Integer(value));
    Reply::Map(vec![
        text("id", &node_id(topology.cluster, &member.name)),
        number("port", member.client_port.into()),
        text("ip", member.name.as_str()),
        text("endpoint", member.name.as_str()),
        text("role", if place == 0 { "master" } else { "replica" }),
        number("replication-offset", 0),
        text("health", if member.state.is_live() { "online" } else { "fail" }),
    ])
}

/// Builds the reply to `CLUSTER NODES`. Every member is listed as the master of the slots for which it is primary.
fn nodes(topology: &Topology, own: &MemberName) -> String {
    let is_live = |id: &MemberId| topology.is_live(*id);
    let primaries =
        ranges(topology, |partition| topology.assignment(partition).primary().filter(is_live).into_iter().collect());
    let mut text = String::new();
    for member in topology.data_members() {
        let myself = if member.name == *own { "myself," } else { "" };
        let (fail, link) = if member.state.is_live() { ("", "connected") } else { (",fail", "disconnected") };
        let id = node_id(topology.cluster, &member.name);
        let name = &member.name;
        let client = member.client_port;
        let peer = member.peer_port;
        let epoch = topology.ballot.counter;
        // Writing to a string does not fail.
        let _ = write!(text, "{id} {name}:{client}@{peer} {myself}master{fail} - 0 0 {epoch} {link}");
        for range in primaries.iter().filter(|range| range.copies == [member.id]) {
            let _ = match range {
                Range { first, last, .. } if first == last => write!(text, " {first}"),
                Range { first, last, .. } => write!(text, " {first}-{last}"),
            };
        }
        text.push('\n');
    }
    text
}

fn info(topology: Option<&Topology>) -> String {
    let assigned: u16 =
        topology.map_or(0, |topology| in_sync_ranges(topology).iter().map(|range| range.last - range.first + 1).sum());
    let state = if assigned == SLOTS { "ok" } else { "fail" };
    let members = topology.map_or(0, |topology| topology.data_members().count());
    let live = topology.map_or(0, |topology| topology.live_data_members().count());
    let epoch = topology.map_or(0, |topology| topology.ballot.counter);
    format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{assigned}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{}\r\ncluster_known_nodes:{members}\r\ncluster_size:{live}\r\n\
         cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        SLOTS - assigned
    )
}

#[cfg(test)]
mod tests;

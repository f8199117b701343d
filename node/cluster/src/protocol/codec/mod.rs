//! Converts messages between members to protobuf and back.
//!
//! A malformed message is an error, and a kind that only newer versions know is `None`. Values are not copied: both
//! forms share the bytes. Deadlines travel as time left, because members' clocks differ (rule W9, time left). Appends
//! and confirmations are encoded already: see [`super::replication`].

mod events;
mod records;
mod requests;
mod topology;

use std::sync::Arc;

use mizuya_store::{
    clock::Millis,
    compression::RuleId,
    entries::statistics::miniatures::{Counts, Scale},
    partition::Partition,
    version::{PartitionEpoch, Version},
};
use mizuya_wire::peer as wire;
use wire::message::Kind;

pub use self::topology::{topology_in, topology_out};
use super::{
    forward_batch::{MAX_REPLY_BATCH_BYTES, ReplyBatch},
    message::{Hello, MemberReport, Message, Refusal, Relayed, UserData},
    replication::{Appends, Confirms},
};
use crate::{
    membership::member::{Generation, MemberId, MemberName},
    topology::{Ballot, memory_map::Size, saved_state::SavedState},
};

/// Why a message from a peer cannot be used. Only this message is dropped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// A required field is missing.
    #[error("field '{0}' is missing")]
    Missing(&'static str),
    /// A number outside its range.
    #[error("field '{0}' is {1}, which is out of range")]
    Range(&'static str, u64),
}

/// Encodes a message that is sent at `now`, converting its deadlines to remaining time.
pub fn to_wire(message: Message, now: Millis) -> wire::Message {
    let kind = match message {
        Message::Hello(hello) => Kind::Hello(Box::new(hello_out(*hello))),
        Message::Welcome(hello) => Kind::Welcome(Box::new(hello_out(*hello))),
        Message::Refused(Refusal { code, message }) => Kind::Refused(wire::Refusal { code, message }),
        Message::Heartbeat { sent, accepted, committed, report, silent, sizes } => {
            Kind::Heartbeat(Box::new(wire::Heartbeat {
                sent,
                accepted: Some(ballot_out(accepted)),
                committed: Some(ballot_out(committed)),
                report: Some(report_out(&report)),
                silent: silent.into_iter().map(|member| member.0).collect(),
                sizes: sizes
                    .iter()
                    .flat_map(|(partition, size)| [partition.0.into(), size.bytes, size.protected_bytes, size.keys])
                    .collect(),
                pinned_bytes: pinned_bytes_out(&sizes),
            }))
        }
        Message::HeartbeatAck { sent, confirms, read_lease } => {
            Kind::HeartbeatAck(wire::HeartbeatAck { sent, confirms, read_lease })
        }
        Message::Prepare(epoch) => Kind::Prepare(ballot_out(epoch)),
        Message::Promise { asked, promised, accepted } => Kind::Promise(Box::new(wire::Promise {
            asked: Some(ballot_out(asked)),
            promised: Some(ballot_out(promised)),
            accepted: accepted.map(|topology| topology::topology_out(&topology)),
        })),
        Message::Propose(topology) => Kind::Propose(Box::new(topology::topology_out(&topology))),
        Message::Accepted { ballot, promised, handed_over } => Kind::Accepted(wire::Accepted {
            ballot: Some(ballot_out(ballot)),
            promised: Some(ballot_out(promised)),
            handed_over: handed_over_out(handed_over),
        }),
        Message::Committed { topology, handed_over } => Kind::Committed(Box::new(wire::Committed {
            topology: Some(topology::topology_out(&topology)),
            handed_over: handed_over_out(handed_over),
        })),
        Message::ProposeChange(difference) => Kind::ProposeChange(Box::new(topology::difference_out(&difference))),
        Message::Commit { ballot, handed_over } => {
            Kind::Commit(wire::Commit { ballot: Some(ballot_out(ballot)), handed_over: handed_over_out(handed_over) })
        }
        Message::TopologyWanted => Kind::TopologyWanted(wire::TopologyWanted {}),
        Message::Request(change) => Kind::Request(topology::change_out(change)),
        Message::Appends(Appends { sent, encoded, long_data }) => {
            Kind::Appends(wire::Appends { sent: sent.0, encoded, long_data })
        }
        Message::Chunk(chunk) => Kind::Chunk(records::chunk_out(chunk, now)),
        Message::Dictionary { rule, content } => {
            Kind::Dictionary(wire::Dictionary { rule: rule.0, content: content.0 })
        }
        Message::Backlog => Kind::Backlog(wire::Backlog {}),
        Message::DictionaryUnknown => Kind::DictionaryUnknown(wire::DictionaryUnknown {}),
        Message::Digests(digests) => Kind::Digests(records::digests_out(digests)),
        Message::Usage { partition, buckets } => Kind::Usage(records::usage_out(partition, buckets)),
        Message::Hits { partition, positions } => Kind::Hits(wire::Hits { partition: partition.0.into(), positions }),
        Message::Confirms(Confirms(encoded)) => Kind::Confirms(encoded),
        Message::ForwardBatch(batch) => Kind::ForwardBatch(requests::batch_out(batch)),
        Message::Replies(ReplyBatch(bytes)) => Kind::Replies(bytes),
        Message::Forward(forward) => Kind::Forward(requests::forward_out(forward)),
        Message::Forwarded { id, outcome } => Kind::Forwarded(records::forwarded_out(id, outcome)),
        Message::Interests(update) => Kind::Interests(events::interests_out(update)),
        Message::Events(batch) => Kind::Events(events::batch_out(batch)),
        Message::Relayed(relayed) => Kind::Relayed(Box::new(wire::Relayed {
            from: relayed.from.to_string(),
            generation: relayed.generation.0,
            to: relayed.to.to_string(),
            message: Some(Box::new(to_wire(relayed.message, now))),
        })),
        Message::RelayWanted(target) => Kind::RelayWanted(target.to_string()),
        Message::RelayOffered(target) => Kind::RelayOffered(target.to_string()),
        Message::ReadReply { id, bytes } => Kind::ReadReply(wire::ReadReply { id, bytes }),
        Message::GivenUp { ids, unawaited } => Kind::GivenUp(wire::GivenUp { ids, unawaited }),
        Message::Inquiry { partition, attempt } => Kind::Inquiry(wire::Inquiry {
            partition: u32::from(partition.0),
            attempt: Some(requests::attempt_out(attempt)),
        }),
    };
    wire::Message { kind: Some(kind) }
}

/// Decodes a message that was received at `now`. Returns `None` for a kind that only newer versions know.
pub fn from_wire(message: wire::Message, now: Millis) -> Result<Option<Message>, Malformed> {
    let Some(kind) = message.kind else { return Ok(None) };
    Ok(Some(match kind {
        Kind::Hello(hello) => Message::Hello(Box::new(hello_in(*hello)?)),
        Kind::Welcome(hello) => Message::Welcome(Box::new(hello_in(*hello)?)),
        Kind::Refused(wire::Refusal { code, message }) => Message::Refused(Refusal { code, message }),
        Kind::Heartbeat(beat) => Message::Heartbeat {
            sent: beat.sent,
            accepted: ballot_in(need(beat.accepted, "accepted")?),
            committed: ballot_in(need(beat.committed, "committed")?),
            report: Box::new(report_in(beat.report.unwrap_or_default())),
            silent: beat.silent.into_iter().map(MemberId).collect(),
            sizes: sizes_in(&beat.sizes, &beat.pinned_bytes)?,
        },
        Kind::HeartbeatAck(wire::HeartbeatAck { sent, confirms, read_lease }) => {
            Message::HeartbeatAck { sent, confirms: confirms || mutant!("codec_confirms_every_heartbeat"), read_lease }
        }
        Kind::Prepare(epoch) => Message::Prepare(ballot_in(epoch)),
        Kind::Promise(promise) => Message::Promise {
            asked: ballot_in(need(promise.asked, "asked")?),
            promised: ballot_in(need(promise.promised, "promised")?),
            accepted: promise.accepted.map(|topology| topology::topology_in(topology).map(Arc::new)).transpose()?,
        },
        Kind::Propose(topology) => Message::Propose(Arc::new(topology::topology_in(*topology)?)),
        Kind::Accepted(accepted) => Message::Accepted {
            ballot: ballot_in(need(accepted.ballot, "epoch")?),
            promised: ballot_in(need(accepted.promised, "promised")?),
            handed_over: handed_over_in(accepted.handed_over)?,
        },
        Kind::Committed(committed) => Message::Committed {
            topology: Arc::new(topology::topology_in(need(committed.topology, "topology")?)?),
            handed_over: handed_over_in(committed.handed_over)?,
        },
        Kind::ProposeChange(change) => Message::ProposeChange(Box::new(topology::difference_in(*change)?)),
        Kind::Commit(commit) => Message::Commit {
            ballot: ballot_in(need(commit.ballot, "epoch")?),
            handed_over: handed_over_in(commit.handed_over)?,
        },
        Kind::TopologyWanted(wire::TopologyWanted {}) => Message::TopologyWanted,
        Kind::Request(change) => match topology::change_in(change)? {
            Some(change) => Message::Request(change),
            None => return Ok(None),
        },
        Kind::Appends(wire::Appends { sent, encoded, long_data }) => {
            Message::Appends(Appends { sent: Millis(sent), encoded, long_data })
        }
        Kind::Chunk(chunk) => Message::Chunk(records::chunk_in(chunk, now)?),
        Kind::Dictionary(wire::Dictionary { rule, content }) => {
            Message::Dictionary { rule: RuleId(rule), content: UserData(content) }
        }
        Kind::Backlog(wire::Backlog {}) => Message::Backlog,
        Kind::DictionaryUnknown(wire::DictionaryUnknown {}) => Message::DictionaryUnknown,
        Kind::Digests(digests) => Message::Digests(records::digests_in(digests)?),
        Kind::Usage(usage) => records::usage_in(usage)?,
        Kind::Hits(hits) => Message::Hits { partition: partition_in(hits.partition)?, positions: hits.positions },
        Kind::Confirms(encoded) => Message::Confirms(Confirms(encoded)),
        Kind::ForwardBatch(batch) => Message::ForwardBatch(requests::batch_in(batch)?),
        Kind::Replies(bytes) if bytes.len() > MAX_REPLY_BATCH_BYTES => {
            return Err(Malformed::Range("replies", bytes.len() as u64));
        }
        Kind::Replies(bytes) => Message::Replies(ReplyBatch(bytes)),
        Kind::Forward(forward) => Message::Forward(requests::forward_in(forward)?),
        Kind::Forwarded(forwarded) => match records::forwarded_in(forwarded) {
            Some((id, outcome)) => Message::Forwarded { id, outcome },
            None => return Ok(None),
        },
        Kind::Interests(update) => Message::Interests(events::interests_in(update)),
        Kind::Events(batch) => Message::Events(events::batch_in(batch)?),
        Kind::Relayed(relayed) => return relayed_in(*relayed, now),
        Kind::RelayWanted(target) => Message::RelayWanted(target.as_str().into()),
        Kind::RelayOffered(target) => Message::RelayOffered(target.as_str().into()),
        Kind::ReadReply(wire::ReadReply { id, bytes }) => Message::ReadReply { id, bytes },
        Kind::GivenUp(wire::GivenUp { ids, unawaited }) => Message::GivenUp { ids, unawaited },
        Kind::Inquiry(wire::Inquiry { partition, attempt }) => {
            Message::Inquiry { partition: partition_in(partition)?, attempt: requests::attempt_in(attempt)? }
        }
    }))
}

fn relayed_in(relayed: wire::Relayed, now: Millis) -> Result<Option<Message>, Malformed> {
    let wire::Relayed { from, generation, to, message } = relayed;
    let message = need(message, "message")?;
    // Checked before the recursion, whose frames are large.
    let is_nested = matches!(message.kind, Some(Kind::Relayed(_)));
    let message = from_wire(*need((!is_nested).then_some(message), "message")?, now)?;
    let [from, to] = [from, to].map(|name| MemberName::from(name.as_str()));
    let wrap = |message| Message::Relayed(Box::new(Relayed { from, generation: Generation(generation), to, message }));
    Ok(message.map(wrap))
}

fn need<T>(part: Option<T>, name: &'static str) -> Result<T, Malformed> {
    part.ok_or(Malformed::Missing(name))
}

fn small(value: u32, name: &'static str) -> Result<u16, Malformed> {
    u16::try_from(value).map_err(|_| Malformed::Range(name, u64::from(value)))
}

fn partition_in(value: u32) -> Result<Partition, Malformed> {
    small(value, "partition").map(Partition)
}

fn pinned_bytes_out(sizes: &[(Partition, Size)]) -> Vec<u64> {
    let pinned = || sizes.iter().map(|(_, size)| size.pinned_bytes);
    if pinned().any(|bytes| bytes > 0) { pinned().collect() } else { Vec::new() }
}

fn sizes_in(sizes: &[u64], pinned_bytes: &[u64]) -> Result<Arc<[(Partition, Size)]>, Malformed> {
    let size = |(number, &[partition, bytes, protected_bytes, keys]): (usize, &[u64; 4])| {
        let partition = u16::try_from(partition).map_err(|_| Malformed::Range("partition", partition))?;
        let pinned_bytes = pinned_bytes.get(number).copied().unwrap_or(0);
        Ok((Partition(partition), Size { bytes, protected_bytes, pinned_bytes, keys }))
    };
    sizes.as_chunks().0.iter().enumerate().map(size).collect()
}

fn ballot_out(ballot: Ballot) -> wire::Ballot {
    wire::Ballot { counter: ballot.counter, proposer: ballot.proposer }
}

fn ballot_in(ballot: wire::Ballot) -> Ballot {
    Ballot { counter: ballot.counter, proposer: ballot.proposer }
}

fn version_out(version: Version) -> wire::Version {
    wire::Version { epoch: version.epoch.0, sequence: version.sequence }
}

fn version_in(version: wire::Version) -> Version {
    Version { epoch: PartitionEpoch(version.epoch), sequence: version.sequence }
}

fn handed_over_out(list: Vec<(Partition, Version)>) -> Vec<wire::HandedOver> {
    let item = |(partition, version): (Partition, Version)| wire::HandedOver {
        partition: u32::from(partition.0),
        version: Some(version_out(version)),
    };
    list.into_iter().map(item).collect()
}

fn handed_over_in(list: Vec<wire::HandedOver>) -> Result<Vec<(Partition, Version)>, Malformed> {
    let item = |item: wire::HandedOver| Ok((partition_in(item.partition)?, version_in(need(item.version, "version")?)));
    list.into_iter().map(item).collect()
}

fn hello_out(hello: Hello) -> wire::Hello {
    wire::Hello {
        cluster_name: hello.cluster_name,
        name: hello.name.as_str().to_owned(),
        generation: hello.generation.0,
        client_port: u32::from(hello.client_port),
        peer_port: u32::from(hello.peer_port),
        environment: hello.environment,
        default_map: hello.default_map,
        factor: hello.factor,
        partitions: u32::from(hello.partitions),
        zone: hello.zone,
        cluster: hello.topology.map(|(cluster, _)| topology::cluster_out(cluster)),
        ballot: hello.topology.map(|(_, epoch)| ballot_out(epoch)),
        joining: hello.joining,
        protocols: Some(topology::protocols_out(hello.protocols)),
        saved: (hello.saved != SavedState::default()).then(|| topology::saved_out(&hello.saved)),
        cluster_age: hello.cluster_age,
        served_lately: hello.served_lately,
        machine: hello.machine,
        is_arbiter: hello.is_arbiter,
        has_volume: hello.has_volume,
        rejoins: hello.rejoins,
        loading: hello.loading,
    }
}

fn hello_in(hello: wire::Hello) -> Result<Hello, Malformed> {
    let topology = match hello.cluster {
        None => None,
        Some(cluster) => Some((topology::cluster_in(cluster), ballot_in(need(hello.ballot, "epoch")?))),
    };
    Ok(Hello {
        cluster_name: hello.cluster_name,
        name: MemberName::from(hello.name.as_str()),
        generation: Generation(hello.generation),
        client_port: small(hello.client_port, "client_port")?,
        peer_port: small(hello.peer_port, "peer_port")?,
        environment: hello.environment,
        default_map: hello.default_map,
        factor: hello.factor,
        partitions: small(hello.partitions, "partitions")?,
        zone: hello.zone,
        topology,
        joining: hello.joining,
        protocols: topology::protocols_in(hello.protocols)?,
        saved: hello.saved.map(topology::saved_in).transpose()?.unwrap_or_default(),
        cluster_age: hello.cluster_age,
        served_lately: hello.served_lately,
        machine: hello.machine,
        is_arbiter: hello.is_arbiter,
        has_volume: hello.has_volume,
        rejoins: hello.rejoins,
        loading: hello.loading,
    })
}

fn report_out(report: &MemberReport) -> wire::MemberReport {
    wire::MemberReport {
        totals: Some(report.totals),
        stored: report.stored,
        is_ready_to_close: report.is_ready_to_close,
        matched_rules: report.matched_rules.to_vec(),
        miniatures: Some(wire::MiniatureCounts {
            nodes: report.miniatures.scale.nodes,
            max_nodes: report.miniatures.scale.max_nodes,
            sampled_reads: report.miniatures.sampled_reads,
            misses: report.miniatures.misses.to_vec(),
            variances: report.miniatures.variances.to_vec(),
        }),
    }
}

/// Returns `None` if the sender simulates a different number of cache sizes.
fn counts_in(counts: wire::MiniatureCounts) -> Option<Counts> {
    Some(Counts {
        scale: Scale { nodes: counts.nodes, max_nodes: counts.max_nodes },
        sampled_reads: counts.sampled_reads,
        misses: counts.misses.try_into().ok()?,
        variances: counts.variances.try_into().ok()?,
    })
}

fn report_in(report: wire::MemberReport) -> MemberReport {
    MemberReport {
        totals: report.totals.unwrap_or_default(),
        stored: report.stored,
        is_ready_to_close: report.is_ready_to_close,
        matched_rules: report.matched_rules.try_into().unwrap_or_default(),
        miniatures: report.miniatures.and_then(counts_in).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests;

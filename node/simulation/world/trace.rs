//! The trace of a history, for people to read. Lines are recorded only when a seed is replayed; the digest always is.

use mizuya_cluster::{membership::member::Member, protocol::message::Message, topology::Topology};

use super::keys::EntryKey;

#[derive(Default)]
pub(crate) struct Trace {
    is_recorded: bool,
    lines: Vec<String>,
    /// The entry whose commands are traced too.
    pub(crate) watched: Option<EntryKey>,
    /// A hash of the frames and replies that were sent, and their times. The same seed must always give the same
    /// digest.
    pub(crate) digest: u64,
}

impl Trace {
    pub(crate) fn recorded() -> Self {
        Self { is_recorded: true, ..Self::default() }
    }

    pub(crate) fn watching(watched: Option<EntryKey>) -> Self {
        Self { watched, ..Self::recorded() }
    }

    pub(crate) fn log(&mut self, now: u64, text: impl FnOnce() -> String) {
        if self.is_recorded {
            self.lines.push(format!("{now:>7} {}", text()));
        }
    }

    pub(crate) fn log_command(&mut self, now: u64, key: EntryKey, text: impl FnOnce() -> String) {
        if self.watched == Some(key) {
            self.log(now, text);
        }
    }

    pub(crate) fn add_to_digest(&mut self, number: u64) {
        self.digest = (self.digest.rotate_left(5) ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    /// Logs messages about topologies, and those of the watched entry's partition.
    pub(crate) fn log_frame(&mut self, now: u64, from: usize, to: usize, messages: &[Message]) {
        self.add_to_digest((now << 8) ^ ((from as u64) << 4) ^ to as u64 ^ ((messages.len() as u64) << 40));
        if !self.is_recorded {
            return;
        }
        let partition = self.watched.map(EntryKey::partition);
        for message in messages {
            let text = match message {
                Message::Prepare(epoch) => format!("prepare {}.{:x}", epoch.counter, epoch.proposer),
                Message::Promise { asked, promised, accepted } => format!(
                    "promise asked {}.{:x} promised {}.{:x} taken {:?}",
                    asked.counter,
                    asked.proposer,
                    promised.counter,
                    promised.proposer,
                    accepted.as_ref().map(|topology| topology.ballot.counter)
                ),
                Message::Propose(topology) => {
                    let ballot = topology.ballot;
                    let members = members(topology);
                    format!("propose {}.{:x} quorum {}: {members}", ballot.counter, ballot.proposer, topology.quorum)
                }
                Message::Accepted { ballot, promised, handed_over } => {
                    format!(
                        "taken {}.{:x} promised {} {handed_over:?}",
                        ballot.counter, ballot.proposer, promised.counter
                    )
                }
                Message::Committed { topology, handed_over } => {
                    format!("committed {}.{:x} {handed_over:?}", topology.ballot.counter, topology.ballot.proposer)
                }
                Message::ProposeChange(difference) => {
                    let ballot = difference.next.ballot;
                    let members = members(&difference.next);
                    format!("propose change {}.{:x}: {members}", ballot.counter, ballot.proposer)
                }
                Message::Commit { ballot, handed_over } => {
                    format!("commit {}.{:x} {handed_over:?}", ballot.counter, ballot.proposer)
                }
                Message::Request(change) => format!("request {change:?}"),
                Message::Appends(appends) => {
                    let mut appends = appends.decode(appends.sent).into_iter().flatten();
                    let Some(append) = appends.find(|(append, _)| Some(append.partition) == partition) else {
                        continue;
                    };
                    format!("{append:?}")
                }
                Message::Chunk(chunk) if Some(chunk.partition) == partition => format!("{chunk:?}"),
                Message::Confirms(confirms) => {
                    let mut confirms = confirms.decode().flatten();
                    let Some(confirm) = confirms.find(|confirm| Some(confirm.partition) == partition) else { continue };
                    format!("{confirm:?}")
                }
                Message::ForwardBatch(batch) if partition.is_some() => format!("{batch:?}"),
                Message::Forward(forward) if Some(forward.partition) == partition => format!("{forward:?}"),
                _ => continue,
            };
            self.log(now, || format!("  {from} -> {to} {text}"));
        }
    }

    pub(crate) fn log_topology(&mut self, now: u64, host: usize, topology: &Topology) {
        if !self.is_recorded {
            return;
        }
        let members = members(topology);
        self.log(now, || {
            format!("node-{host} has topology {} quorum {}: {members}", topology.ballot.counter, topology.quorum)
        });
        if let Some(partition) = self.watched.map(EntryKey::partition) {
            self.log(now, || format!("  partition {}: {:?}", partition.0, topology.assignment(partition)));
        }
    }

    pub(crate) fn text(&self) -> String {
        self.lines.join("\n")
    }
}

fn members(topology: &Topology) -> String {
    let member = |member: &Member| {
        let vote = if member.has_vote { "" } else { " without vote" };
        format!("{} {} {:?}{vote}", member.id, member.name, member.state)
    };
    topology.members.iter().map(member).collect::<Vec<_>>().join(", ")
}

//! The cache nodes' replies to the status poll.
//!
//! Each reply has the node's own state and its view of every other member. So one reply describes the whole cluster,
//! and before a pod is removed all replies must agree (see [`crate::logic::plan::safety_checks`]).

use std::{cmp::Reverse, collections::BTreeMap};

use mizuya_wire::admin::{Intent as WireIntent, MemberState, MemberSummary, StatusReply};

use super::reply_ranges;
use crate::logic::names::Identity;

/// Why a member leaves the cluster (rule L1, leaving and returning).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// The pod is replaced and comes back: only its primaries move away.
    Restart,
    /// The pod is removed permanently: all its copies move away.
    Depart,
}

impl Intent {
    /// The value in a drain request.
    pub fn to_wire(self) -> WireIntent {
        match self {
            Self::Restart => WireIntent::Restart,
            Self::Depart => WireIntent::Depart,
        }
    }

    /// The value in `status.internal.drain.intent`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Restart => "restart",
            Self::Depart => "depart",
        }
    }

    /// Returns the number of partitions that `member` must still hand over before its pod may stop.
    pub fn partitions_left(self, member: &MemberSummary) -> u32 {
        match self {
            Self::Restart => member.primaries,
            Self::Depart => member.primaries + member.replicas,
        }
    }
}

/// Whether the member is being drained with this intent.
pub fn is_leaving(member: &MemberSummary, intent: Intent) -> bool {
    member.state() == MemberState::Leaving && member.leaving() == intent.to_wire()
}

/// Whether the member is down, or away for a restart.
pub fn is_stopped(member: &MemberSummary) -> bool {
    matches!(member.state(), MemberState::Down | MemberState::Away)
}

/// One reply, or why there was none.
pub type NodeReply = Result<StatusReply, String>;

/// The replies of all polled nodes, by pod ordinal.
#[derive(Clone, Debug)]
pub struct NodeReplies {
    id: Identity,
    replies: BTreeMap<u32, NodeReply>,
    /// Only tells which certificates the arbiter uses.
    pub of_arbiter: Option<NodeReply>,
}

impl NodeReplies {
    pub fn new(id: Identity, replies: BTreeMap<u32, NodeReply>) -> Self {
        let mut all = Self { id, replies: BTreeMap::new(), of_arbiter: None };
        all.extend(replies);
        all
    }

    /// Adds the replies of further nodes.
    pub fn extend(&mut self, mut more: BTreeMap<u32, NodeReply>) {
        more.values_mut().flatten().for_each(reply_ranges::limit);
        self.replies.extend(more);
    }

    /// Returns a node's reply, or `None` if it was not polled.
    pub fn get(&self, ordinal: u32) -> Option<&NodeReply> {
        self.replies.get(&ordinal)
    }

    /// The nodes that replied.
    pub fn successful(&self) -> impl Iterator<Item = (u32, &StatusReply)> {
        self.replies.iter().filter_map(|(ordinal, reply)| Some((*ordinal, reply.as_ref().ok()?)))
    }

    pub fn none_replied(&self) -> bool {
        self.successful().next().is_none()
    }

    /// Returns the first error of a failed poll.
    pub fn first_error(&self) -> Option<&str> {
        self.replies.values().find_map(|reply| reply.as_ref().err()).map(String::as_str)
    }

    /// Returns the reply with the highest topology epoch, or `None` if no node that replied has a topology.
    pub fn newest_reply(&self) -> Option<&StatusReply> {
        let replies = self.successful().map(|(_, reply)| reply).filter(|reply| reply.epoch > 0);
        replies.max_by_key(|reply| reply.epoch)
    }

    /// Returns the best source on partition availability: the ready node with the newest topology and the fewest
    /// unavailable partitions. `None` if no node is ready.
    pub fn newest_ready_reply(&self) -> Option<(u32, &StatusReply)> {
        let ready = self.successful().filter(|(_, reply)| reply.ready);
        ready.max_by_key(|(_, reply)| (reply.epoch, Reverse(reply.partitions_unavailable)))
    }

    /// Whether some ready node reaches the primary of every partition.
    pub fn serve_every_key(&self) -> bool {
        self.newest_ready_reply().is_some_and(|(_, reply)| reply.partitions_unavailable == 0)
    }

    /// Returns a member's summary from the first other node whose reply lists it. The member's own reply is ignored.
    pub fn member(&self, ordinal: u32) -> Option<&MemberSummary> {
        let mut others = self.successful().filter(|(replying, _)| *replying != ordinal);
        others.find_map(|(_, reply)| self.member_in(reply, ordinal))
    }

    /// Returns a member's summary from one reply.
    pub fn member_in<'a>(&self, reply: &'a StatusReply, ordinal: u32) -> Option<&'a MemberSummary> {
        let name = self.id.member(ordinal);
        reply.members.iter().find(|member| member.name == name)
    }

    /// Returns the arbiter's summary from one reply. An arbiter that has been absent since the cluster started is not
    /// known to be one.
    pub fn arbiter_in<'a>(&self, reply: &'a StatusReply) -> Option<&'a MemberSummary> {
        let name = self.id.arbiter_member();
        reply.arbiters.iter().chain(&reply.members).find(|member| member.name == name)
    }

    /// Returns the arbiter's summary from the newest topology.
    pub fn arbiter(&self) -> Option<&MemberSummary> {
        self.arbiter_in(self.newest_reply()?)
    }

    /// Returns a running node's configured memory limit for entries, in bytes: from its own reply, or from a peer's if
    /// it was not polled. This is `Totals::max_bytes`, not `Totals::budget_bytes`, which drops under memory pressure.
    pub fn budget(&self, ordinal: u32) -> Option<u64> {
        let totals = match self.get(ordinal) {
            Some(reply) => reply.as_ref().ok()?.totals,
            None => self.member(ordinal).filter(|member| member.reachable)?.totals,
        };
        totals.map(|totals| totals.max_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns a member's pod ordinal, or `None` if it is not one of this cluster's pods.
    pub fn ordinal(&self, member: &MemberSummary) -> Option<u32> {
        self.id.ordinal_of_member(&member.name)
    }

    /// Every member as each reply describes it: a member appears once for each reply.
    pub fn all_members(&self) -> impl Iterator<Item = &MemberSummary> {
        self.successful().flat_map(|(_, reply)| &reply.members)
    }

    /// Whether any reply reports under-replicated or unavailable partitions.
    pub fn copies_are_missing(&self) -> bool {
        self.successful().any(|(_, reply)| reply.partitions_under_replicated > 0 || reply.partitions_unavailable > 0)
    }

    /// Whether these replies show a healthy cluster, so that the other nodes need not be polled.
    pub fn show_healthy_cluster(&self) -> bool {
        self.successful().any(|(_, reply)| reply.ready) && !self.copies_are_missing()
    }
}

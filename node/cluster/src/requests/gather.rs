//! Reads many keys with one request for each member, instead of one for each partition (rule F6, gathered reads).
//!
//! A gather is optimistic. Its lists wait in no queue and keep no order, and a member answers its whole list at once or
//! declines it. So the node keeps no state for a key, and the connection repeats its commands on the general way if
//! anything is unusual.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mizuya_store::{
    commands::{self, request::Request},
    partition::Partition,
    resp::Reply,
};
use smallvec::SmallVec;

use super::{BatchContext, Envelope, Requests, execute::local_reads::read_list, forward::Owner};
use crate::{
    call::{CallContext, Shared},
    effects::Effects,
    membership::member::{MemberId, MemberName},
    protocol::{
        key_list::{Items, push_item},
        origin::{Origin, RequestId},
    },
};

/// Lists that need no allocation.
const MEMBERS: usize = 4;

/// The keys of a connection's reads, and the values that have arrived.
pub struct Gather {
    lists: SmallVec<List, MEMBERS>,
    /// For each key, the index of its list.
    order: Vec<u16>,
    has_failed: bool,
}

/// The keys that one member answers.
struct List {
    keys: Bytes,
    length: usize,
    values: Option<Bytes>,
}

struct UnsentList {
    /// `None` for this member.
    member: Option<MemberId>,
    /// Any partition of the keys, by which the list is routed.
    partition: Partition,
    keys: Vec<u8>,
    length: usize,
}

impl Gather {
    /// Takes the reply to the list whose [`RequestId::part`] this is.
    pub fn receive(&mut self, part: u32, reply: Reply) {
        match (self.lists.get_mut(part as usize), reply) {
            (Some(list), Reply::Bulk(values)) if Items(&values).count() == list.length => list.values = Some(values),
            _ => self.has_failed = true,
        }
    }

    /// The number of lists without values.
    pub fn unanswered(&self) -> usize {
        self.lists.iter().filter(|list| list.values.is_none()).count()
    }

    /// Whether a member has declined its list, or the list was lost.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.in_order(self.lists.iter().map(|list| Items(&list.keys)).collect()).flatten()
    }

    /// Returns the value of each key, or `None` until all have arrived.
    pub fn values(&self) -> Option<impl Iterator<Item = Option<&[u8]>>> {
        let lists = self.lists.iter().map(|list| list.values.as_deref().map(Items));
        Some(self.in_order(lists.collect::<Option<_>>()?))
    }

    fn in_order<'a>(&'a self, mut lists: SmallVec<Items<'a>, MEMBERS>) -> impl Iterator<Item = Option<&'a [u8]>> {
        self.order.iter().map(move |list| lists[usize::from(*list)].next().flatten())
    }

    pub fn key_bytes(&self) -> usize {
        self.lists.iter().map(|list| list.keys.len()).sum()
    }

    pub fn value_bytes(&self) -> usize {
        self.lists.iter().filter_map(|list| list.values.as_ref()).map(Bytes::len).sum()
    }
}

impl Requests {
    /// Reads this member's keys, and sends each other member its list.
    pub(crate) fn gather(
        &self,
        batch: &mut BatchContext,
        id: RequestId,
        keys: &[&[u8]],
        max_local_bytes: usize,
        shared: &Shared,
        effects: &mut Effects,
    ) -> Option<Gather> {
        let members = batch.routing.topology.as_ref()?.members.len();
        let partition_of = |key: &[u8]| commands::partition(key, shared.config.partitions).ok();
        let is_here =
            |partition| batch.routing.is_primary_of(partition) || batch.routing.has_readable_replica(partition);
        let skip = |left: u32| left.checked_sub(1);
        // The near cache has to see each read.
        if members == 1
            || self.near_cache.is_on()
            || keys.iter().all(|key| partition_of(key).is_some_and(is_here))
            || self.gathers_to_skip.try_update(Ordering::Relaxed, Ordering::Relaxed, skip).is_ok()
        {
            return None;
        }
        // Twice a member's share, because growing would copy the list.
        let capacity = 2 * keys.len() * (size_of::<u32>() + keys[0].len().min(64)) / members;
        let mut unsent = SmallVec::<UnsentList, MEMBERS>::new();
        let mut order = Vec::with_capacity(keys.len());
        for key in keys {
            let partition = partition_of(key)?;
            let member = if is_here(partition) { None } else { Some(batch.routing.primaries[partition.index()]?) };
            let index = unsent.iter().position(|list| list.member == member).unwrap_or_else(|| {
                unsent.push(UnsentList { member, partition, keys: Vec::with_capacity(capacity), length: 0 });
                unsent.len() - 1
            });
            push_item(&mut unsent[index].keys, key);
            unsent[index].length += 1;
            order.push(index as u16);
        }
        let mut gather = Gather { lists: SmallVec::new(), order, has_failed: false };
        let cx = &mut CallContext::new(shared, batch.clock, batch.random, effects);
        for (UnsentList { member, partition, keys, length }, part) in unsent.into_iter().zip(0..) {
            let keys = Bytes::from(keys);
            gather.lists.push(List { keys: keys.clone(), length, values: None });
            if member.is_none() {
                gather.receive(part, read_list(&self.queues, &keys, max_local_bytes, cx));
            } else {
                let origin = Origin::Client(RequestId { part, ..id });
                let list = self.envelope(origin, partition, Request::Keys(keys), cx.clock);
                gather.has_failed |= !Owner::of(partition, &batch.routing).is_some_and(|owner| {
                    self.forwarder().forward(Envelope { accepts_long_reply: true, ..list }, owner, cx).is_ok()
                });
            }
            if gather.has_failed {
                self.give_up_gather(shared);
                return None;
            }
        }
        Some(gather)
    }

    /// Answers another member's list, or declines it.
    pub(super) fn receive_list(&self, from: &MemberName, origin: Origin, keys: &[u8], cx: &mut CallContext<'_>) {
        let Origin::Peer { id, reply_credit, .. } = origin else { return };
        let reply = read_list(&self.queues, keys, reply_credit as usize, cx);
        let mut replies = cx.shared.outboxes.outbox(from).take_replies();
        if !replies.push(id, &reply, reply_credit) {
            cx.reply(origin, reply);
        }
        cx.shared.outboxes.send_replies(from, replies, cx.effects);
    }

    pub(crate) fn give_up_gather(&self, shared: &Shared) {
        self.gathers_to_skip.store(shared.config.gather_backoff, Ordering::Relaxed);
    }
}

//! Mirrors of hot remote keys (rule C4, mirrors).
//!
//! When clients of one member read a key of another member often, each `GET` would be forwarded. Instead, the member asks the
//! primary for a mirror: it may answer with the value that it got for up to 100 ms.
//!
//! What keeps a mirror from showing the wrong value:
//! - Its time counts from when the forward was *sent*, so its value was the key's value at most that long ago. It never
//!   outlives the value's own TTL.
//! - Every other command for the key that goes through this member ends it. Forwards carry rising numbers and are executed in
//!   that order (rule F2, order of commands), so an answer becomes a mirror only if nothing with a higher number was
//!   forwarded or answered for its key. A client that stays with one member sees its own writes, and never an older
//!   value than before.
//! - It belongs to one epoch of its partition. With a read quorum above 1 there are no mirrors.
//!
//! The primary remembers for a moment which member may mirror which key, and tells them when it changes: once in
//! the life of a mirror. That makes changes of rarely changing keys visible at once, but nothing depends on it.
//!
//! Keys are watched in small sets, each key with its reads of the last two windows; the coldest key of a set makes room. A
//! cache library would read a clock of its own; here time is an argument, so that the simulation can drive it.

#[cfg(test)]
mod tests;

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{Access, command_table::Command},
    loaded_keys::Template,
    partition::Partition,
    resp::{Reply, ReplyWriter},
    version::PartitionEpoch,
};
use parking_lot::Mutex;

use super::{Envelope, Requests, RoutedCommand};
use crate::{
    call::{CallContext, Shared},
    config::Mirroring,
    origin::Origin,
    replica::{Replica, mirror_grants::hash_key},
    topology::Routing,
};

/// Sets of watched keys.
const SETS: usize = 128;
/// Keys that one set watches.
const WAYS: usize = 8;
/// Milliseconds in which reads are counted together. No mirror lives longer.
const WINDOW: u64 = 100;
/// Longer values are not mirrored.
const MAX_VALUE: usize = 64 << 10;
/// Bytes of all mirrors.
const MAX_BYTES: usize = 4 << 20;
/// Bytes counted for a mirror beside its key and value.
const OVERHEAD: usize = 128;

/// What is known of a key that a client reads.
pub(super) enum Seen {
    /// Its value, of a moment ago.
    Mirrored(Bytes),
    /// The primary should be asked for a mirror.
    Hot,
    Cold,
}

/// A `GET` that was forwarded.
pub(crate) struct ForwardedRead {
    /// Its place among all forwards of this member.
    pub(super) number: u64,
    pub(super) at: Millis,
    pub(super) epoch: PartitionEpoch,
}

pub(crate) struct Mirrors {
    config: Mirroring,
    sets: Box<[Mutex<Set>]>,
    /// By partition: mirrors from before this number are void, because all keys were removed.
    cleared: Box<[AtomicU64]>,
    bytes: AtomicUsize,
}

#[derive(Default)]
struct Set {
    keys: Vec<Watched>,
    /// Highest number of a forward for keys that are not watched.
    last: u64,
}

/// A key, by its hash: two that share one also share what ends their mirrors.
struct Watched {
    hash: u64,
    window: u64,
    reads: u32,
    /// In the window before.
    before: u32,
    /// Highest number that was forwarded or answered.
    last: u64,
    mirror: Option<Mirror>,
}

struct Mirror {
    key: Bytes,
    value: Bytes,
    epoch: PartitionEpoch,
    number: u64,
    until: Millis,
}

impl Mirror {
    fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + OVERHEAD
    }
}

impl Watched {
    fn heat(&self, window: u64) -> u32 {
        match window.saturating_sub(self.window) {
            0 => self.reads.saturating_add(self.before),
            1 => self.reads,
            _ => 0,
        }
    }

    fn count(&mut self, window: u64) {
        if window > self.window {
            self.before = if window - self.window == 1 { self.reads } else { 0 };
            self.window = window;
            self.reads = 0;
        }
        self.reads = self.reads.saturating_add(1);
    }
}

impl Set {
    fn find(&mut self, hash: u64) -> Option<&mut Watched> {
        self.keys.iter_mut().find(|watched| watched.hash == hash)
    }

    /// Watches a key from now on, in place of the coldest one.
    fn watch(&mut self, hash: u64, window: u64) -> (&mut Watched, Option<Mirror>) {
        if let Some(at) = self.keys.iter().position(|watched| watched.hash == hash) {
            return (&mut self.keys[at], None);
        }
        let coldest = self.keys.iter().enumerate().min_by_key(|(_, watched)| (watched.heat(window), watched.window));
        let coldest = coldest.map(|(at, _)| at).filter(|_| self.keys.len() >= WAYS);
        let former = coldest.map(|at| self.keys.swap_remove(at));
        if let Some(former) = &former {
            self.last = self.last.max(former.last);
        }
        let at = self.keys.len();
        self.keys.push(Watched { hash, window, reads: 0, before: 0, last: self.last, mirror: None });
        (&mut self.keys[at], former.and_then(|former| former.mirror))
    }
}

impl Mirrors {
    pub(crate) fn new(config: Mirroring, partitions: u16) -> Self {
        let on = !config.lasts.is_zero();
        Self {
            config,
            sets: (0..if on { SETS } else { 0 }).map(|_| Mutex::default()).collect(),
            cleared: (0..if on { partitions } else { 0 }).map(|_| AtomicU64::new(0)).collect(),
            bytes: AtomicUsize::new(0),
        }
    }

    pub(super) fn is_on(&self) -> bool {
        !self.sets.is_empty()
    }

    fn set(&self, hash: u64) -> &Mutex<Set> {
        &self.sets[hash as usize % SETS]
    }

    /// A client reads a key.
    fn read(&self, partition: Partition, epoch: PartitionEpoch, key: &[u8], now: Millis) -> Seen {
        let hash = hash_key(key);
        let window = now.0 / WINDOW;
        let mut set = self.set(hash).lock();
        let (watched, former) = set.watch(hash, window);
        self.freed(former);
        watched.count(window);
        let current = |mirror: &&Mirror| {
            mirror.key == key
                && mirror.epoch == epoch
                && (now < mirror.until || mutant!("mirror_lives_too_long"))
                && mirror.number >= self.cleared[partition.index()].load(Ordering::Acquire)
        };
        if let Some(mirror) = watched.mirror.as_ref().filter(current) {
            return Seen::Mirrored(mirror.value.clone());
        }
        if watched.heat(window) >= self.config.hot_reads { Seen::Hot } else { Seen::Cold }
    }

    /// A request is forwarded under this number: the mirrors of its keys end, unless it is a `GET`.
    pub(super) fn forwarded(
        &self,
        request: &Envelope,
        number: u64,
        epoch: PartitionEpoch,
        at: Millis,
    ) -> Option<ForwardedRead> {
        if !self.is_on() {
            return None;
        }
        let Some(command) = request.command else {
            // A script names its keys only while it runs, and a commit doesn't repeat them.
            if request.access() == Access::Write {
                self.end(request.partition, None, number);
            }
            return None;
        };
        self.command_forwarded(command, request.partition, request.args(), ForwardedRead { number, at, epoch })
    }

    /// As [`Mirrors::forwarded`], for a command. Returns `sent` if the command is a `GET`.
    pub(super) fn command_forwarded(
        &self,
        command: &Command,
        partition: Partition,
        args: &[impl AsRef<[u8]>],
        sent: ForwardedRead,
    ) -> Option<ForwardedRead> {
        if command.is_get() {
            return Some(sent);
        }
        for key in command.affected_keys(args).filter(|_| !mutant!("mirror_survives_a_write_through_its_node")) {
            self.end(partition, key.map(AsRef::as_ref), sent.number);
        }
        None
    }

    /// Ends the mirror of a key, or all of the partition, that was asked for before this number.
    pub(super) fn end(&self, partition: Partition, key: Option<&[u8]>, number: u64) {
        match key {
            _ if !self.is_on() => {}
            Some(key) => self.learn(key, number, None),
            None => _ = self.cleared[partition.index()].fetch_max(number, Ordering::AcqRel),
        }
    }

    /// A forwarded read is answered. `millis`: for how long the primary allows a mirror.
    pub(super) fn read_answered(
        &self,
        request: &Envelope,
        sent: &ForwardedRead,
        reply: &Reply,
        millis: u64,
        shared: &Shared,
    ) {
        let Some(key) = request.args().get(1) else { return };
        let routing = shared.view.routing();
        let topology = routing.topology.as_ref();
        let same = topology.is_some_and(|topology| topology.assignment(request.partition).epoch == sent.epoch);
        let allowed = match reply {
            Reply::Bulk(value) if same && millis > 0 && request.hot => Some((value, millis)),
            _ => None,
        };
        self.answered(key, sent, allowed);
    }

    /// The value becomes a mirror if the primary allowed one and nothing newer is known of the key.
    pub(super) fn answered(&self, key: &[u8], sent: &ForwardedRead, allowed: Option<(&Bytes, u64)>) {
        let mirror = allowed.filter(|(value, _)| value.len() <= MAX_VALUE).map(|(value, millis)| Mirror {
            key: Bytes::copy_from_slice(key),
            // A copy, so that it doesn't keep the whole frame that it came in.
            value: Bytes::copy_from_slice(value),
            epoch: sent.epoch,
            number: sent.number,
            until: sent.at + self.config.lasts.min(Duration::from_millis(millis)),
        });
        self.learn(key, sent.number, mirror);
    }

    /// Something with this number passed or was answered for a key; from now on it has this mirror, or none.
    fn learn(&self, key: &[u8], number: u64, mirror: Option<Mirror>) {
        let hash = hash_key(key);
        let mut set = self.set(hash).lock();
        let Some(watched) = set.find(hash) else {
            set.last = set.last.max(number);
            return;
        };
        if number < watched.last && !mutant!("mirror_keeps_an_answer_from_before_a_write") {
            return;
        }
        watched.last = number;
        self.freed(watched.mirror.take());
        if let Some(mirror) = mirror {
            let bytes = mirror.bytes();
            if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= MAX_BYTES {
                watched.mirror = Some(mirror);
            } else {
                self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            }
        }
    }

    fn freed(&self, mirror: Option<Mirror>) {
        if let Some(mirror) = mirror {
            self.bytes.fetch_sub(mirror.bytes(), Ordering::Relaxed);
        }
    }

    /// Time passes: gives back what mirrors took whose time is over.
    pub(crate) fn tick(&self, now: Millis) {
        if self.bytes.load(Ordering::Relaxed) == 0 {
            return;
        }
        for set in &self.sets {
            for watched in &mut set.lock().keys {
                self.freed(watched.mirror.take_if(|mirror| now >= mirror.until));
            }
        }
    }
}

impl Requests {
    /// Whether a mirror answers a command whose primary is another member.
    pub(super) fn mirrored(&self, routing: &Routing, routed: RoutedCommand<'_>, now: Millis) -> Seen {
        let RoutedCommand { command, partition, args, may_use_mirror, .. } = routed;
        let [_, key] = args else { return Seen::Cold };
        // What waits may be a write of the same client.
        if !self.mirrors.is_on() || !command.is_get() || !may_use_mirror || !self.queues.is_empty(partition) {
            return Seen::Cold;
        }
        let topology = routing.topology.as_ref().filter(|topology| topology.live.read_quorum <= 1);
        let Some(topology) = topology else { return Seen::Cold };
        let assignment = topology.assignment(partition);
        if assignment.primary() == routing.me {
            return Seen::Cold;
        }
        self.mirrors.read(partition, assignment.epoch, key, now)
    }
}

/// On the primary.
impl Mirrors {
    /// For how many milliseconds the member that asked may mirror the value that it gets; 0: not at all. Remembers that member.
    /// To be called before the partition changes.
    pub(super) fn allow(
        &self,
        replica: &mut Replica,
        routed: RoutedCommand<'_>,
        origin: &Origin,
        cx: &CallContext<'_>,
    ) -> u64 {
        let [_, key] = routed.args else { return 0 };
        let Origin::Peer { name, .. } = origin else { return 0 };
        if !self.is_on() || !routed.command.is_get() || !replica.answers_reads_at_once() {
            return 0;
        }
        let entry = replica.store.peek(&cx.shared.partitions.default_map, *key, cx.now());
        let Some(entry) = entry.filter(|entry| entry.string().is_some_and(|value| value.len() <= MAX_VALUE)) else {
            return 0;
        };
        // A mirror of a loaded row must not outlive the promise about its age (rule G11, maximum age).
        let usable_until = cx.shared.partitions.protection.rules().loads().find(key).map(Template::usable_until);
        let left = entry.expires().into_iter().chain(usable_until).min().map_or(u64::MAX, |at| at.since(cx.now()));
        let millis = left.min(self.config.lasts.as_millis() as u64);
        replica.mirror_grants.add(key, name, cx.now() + Duration::from_millis(millis), self.config.lasts);
        millis
    }
}

pub(crate) fn reply(value: Bytes, writer: Option<ReplyWriter<'_>>) -> Reply {
    let Some(mut writer) = writer else { return Reply::Bulk(value) };
    writer.shared_bulk(&value);
    Reply::Written
}

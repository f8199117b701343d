//! The near cache: short-lived copies of hot keys whose primary is another member (rule C4, near cache).
//!
//! Each `GET` of a remote key is normally forwarded. For a hot key, the member asks the primary for permission to serve
//! the reply again for up to 100 ms.
//!
//! Three rules bound the staleness:
//! - The TTL starts when the forward was *sent*, so a cached value was current at most that long ago. It never outlives
//!   the value's own TTL.
//! - Any other command for the key through this member invalidates it. Forwards have increasing numbers and are
//!   executed in that order (rule F2, order of commands), so a reply is cached only if nothing with a higher number was
//!   forwarded or answered for its key. A client that stays with one member reads its own writes, and reads are
//!   monotonic.
//! - A cached value belongs to one epoch of its partition. A read quorum above 1 disables the near cache.
//!
//! The cache is set-associative. Each tracked key counts its reads in the last two windows, and the coldest key of a
//! set is replaced. A cache library would read its own clock; here time is an argument, so that the simulation can
//! drive it.

#[cfg(test)]
mod tests;

use std::{
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use mizuya_store::{
    clock::Millis,
    commands::{
        Access,
        command_table::{Command, CommandId},
    },
    entries::mix,
    loaded_keys::Template,
    partition::Partition,
    resp::Reply,
    version::PartitionEpoch,
};
use parking_lot::Mutex;

use super::{Envelope, ReadSource, RoutedCommand, queue::Queues};
use crate::{
    call::{CallContext, Shared},
    config::NearCacheConfig,
    replica::PartitionCopy,
    topology::Routing,
};

/// The number of sets of tracked keys.
const SETS: usize = 128;
/// The number of keys that one set tracks.
const WAYS: usize = 8;
/// The window for counting reads, in milliseconds. No cached value lives longer.
const WINDOW: u64 = 100;
/// Longer values are not cached.
const MAX_VALUE: usize = 64 << 10;
/// Limits the size of the whole near cache.
const MAX_BYTES: usize = 4 << 20;
/// Bytes counted for each entry besides its key and value.
const OVERHEAD: usize = 128;

/// The result of a near-cache lookup.
pub(super) enum NearCacheLookup {
    /// The cached value, which may be slightly stale.
    Hit(Bytes),
    /// The primary should be asked for permission to cache the value.
    Hot,
    /// The near cache plays no part: it is off, the command is not a `GET` that it may answer, or the key is not hot.
    /// The command is forwarded as usual.
    Cold,
}

/// A `GET` that was forwarded.
pub(crate) struct ForwardedRead {
    /// The read's sequence number among all forwards of this member.
    pub(super) number: u64,
    pub(super) at: Millis,
    pub(super) epoch: PartitionEpoch,
}

pub(crate) struct NearCache {
    config: NearCacheConfig,
    sets: Box<[Mutex<Set>]>,
    /// By partition: values from before this forward number are invalid, because all keys were removed.
    cleared: Box<[AtomicU64]>,
    bytes: AtomicUsize,
}

#[derive(Default)]
struct Set {
    keys: Vec<Watched>,
    /// The highest forward number of any key that belongs to this set and is not tracked.
    last: u64,
}

/// A tracked key, identified by its hash. Keys with the same hash invalidate each other.
struct Watched {
    hash: u64,
    window: u64,
    reads: u32,
    /// Reads in the previous window.
    before: u32,
    /// The highest number of a forward that has invalidated this key, or whose reply has arrived.
    last: u64,
    cached: Option<CachedValue>,
}

struct CachedValue {
    key: Bytes,
    value: Bytes,
    epoch: PartitionEpoch,
    number: u64,
    until: Millis,
}

impl CachedValue {
    fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + OVERHEAD
    }
}

impl Watched {
    /// Returns the key's reads in `window` and the window before it.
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

    /// Starts tracking a key, replacing the coldest key if the set is full. Also returns the replaced key's cached
    /// value.
    fn watch(&mut self, hash: u64, window: u64) -> (&mut Watched, Option<CachedValue>) {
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
        self.keys.push(Watched { hash, window, reads: 0, before: 0, last: self.last, cached: None });
        (&mut self.keys[at], former.and_then(|former| former.cached))
    }
}

impl NearCache {
    pub(crate) fn new(config: NearCacheConfig, partitions: u16) -> Self {
        let on = !config.ttl.is_zero();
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

    /// Looks up the key of a command whose primary is another member.
    pub(super) fn look_up(
        &self,
        routing: &Routing,
        routed: RoutedCommand<'_>,
        queues: &Queues,
        now: Millis,
    ) -> NearCacheLookup {
        let RoutedCommand { command, partition, args, source, .. } = routed;
        let [_, key] = args else { return NearCacheLookup::Cold };
        // A queued request may be a write of the same client.
        if !self.is_on()
            || command.id != CommandId::Get
            || source != ReadSource::NearCache
            || !queues.is_empty(partition)
        {
            return NearCacheLookup::Cold;
        }
        let topology = routing.topology.as_ref().filter(|topology| topology.live.read_quorum <= 1);
        let Some(topology) = topology else { return NearCacheLookup::Cold };
        let assignment = topology.assignment(partition);
        if assignment.primary() == routing.me {
            return NearCacheLookup::Cold;
        }
        self.read(partition, assignment.epoch, key, now)
    }

    /// Counts a client's read, and looks the key up.
    fn read(&self, partition: Partition, epoch: PartitionEpoch, key: &[u8], now: Millis) -> NearCacheLookup {
        let hash = hash_key(key);
        let window = now.0 / WINDOW;
        let mut set = self.set(hash).lock();
        let (watched, former) = set.watch(hash, window);
        self.freed(former);
        watched.count(window);
        let current = |cached: &&CachedValue| {
            cached.key == key
                && cached.epoch == epoch
                && (now < cached.until || mutant!("near_cache_ignores_its_ttl"))
                && cached.number >= self.cleared[partition.index()].load(Ordering::Acquire)
        };
        if let Some(cached) = watched.cached.as_ref().filter(current) {
            return NearCacheLookup::Hit(cached.value.clone());
        }
        if watched.heat(window) >= self.config.hot_reads { NearCacheLookup::Hot } else { NearCacheLookup::Cold }
    }

    /// Records a forwarded request. For a `GET`, returns the metadata that its reply needs. Any other request
    /// invalidates its keys.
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

    /// As [`NearCache::forwarded`], for a command. Returns `sent` if the command is a `GET`.
    pub(super) fn command_forwarded(
        &self,
        command: &Command,
        partition: Partition,
        args: &[impl AsRef<[u8]>],
        sent: ForwardedRead,
    ) -> Option<ForwardedRead> {
        if command.id == CommandId::Get {
            return Some(sent);
        }
        for key in command.affected_keys(args).filter(|_| !mutant!("near_cache_survives_a_write_through_its_node")) {
            self.end(partition, key.map(AsRef::as_ref), sent.number);
        }
        None
    }

    /// Invalidates the values of a key, or of the whole partition, that were requested before this forward number.
    fn end(&self, partition: Partition, key: Option<&[u8]>, number: u64) {
        match key {
            _ if !self.is_on() => {}
            Some(key) => self.learn(key, number, None),
            None => _ = self.cleared[partition.index()].fetch_max(number, Ordering::AcqRel),
        }
    }

    /// Handles the reply to a forwarded read. `millis` is how long the primary allows the value to be cached.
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

    /// Caches the value if the primary allowed that and nothing newer is known of the key.
    pub(super) fn answered(&self, key: &[u8], sent: &ForwardedRead, allowed: Option<(&Bytes, u64)>) {
        let cached = allowed.filter(|(value, _)| value.len() <= MAX_VALUE).map(|(value, millis)| CachedValue {
            key: Bytes::copy_from_slice(key),
            // Copy the value, so that it doesn't keep the whole received frame alive.
            value: Bytes::copy_from_slice(value),
            epoch: sent.epoch,
            number: sent.number,
            until: sent.at + self.config.ttl.min(Duration::from_millis(millis)),
        });
        self.learn(key, sent.number, cached);
    }

    /// Records a forward or a reply for a key, and replaces the key's cached value unless a later one is known.
    fn learn(&self, key: &[u8], number: u64, cached: Option<CachedValue>) {
        let hash = hash_key(key);
        let mut set = self.set(hash).lock();
        let Some(watched) = set.find(hash) else {
            set.last = set.last.max(number);
            return;
        };
        if number < watched.last && !mutant!("near_cache_keeps_a_reply_from_before_a_write") {
            return;
        }
        watched.last = number;
        self.freed(watched.cached.take());
        if let Some(cached) = cached {
            let bytes = cached.bytes();
            if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= MAX_BYTES {
                watched.cached = Some(cached);
            } else {
                self.bytes.fetch_sub(bytes, Ordering::Relaxed);
            }
        }
    }

    /// Drops a value that was removed from the cache, and releases its accounted bytes.
    fn freed(&self, cached: Option<CachedValue>) {
        if let Some(cached) = cached {
            self.bytes.fetch_sub(cached.bytes(), Ordering::Relaxed);
        }
    }

    /// Frees expired values.
    pub(crate) fn tick(&self, now: Millis) {
        if self.bytes.load(Ordering::Relaxed) == 0 {
            return;
        }
        for set in &self.sets {
            for watched in &mut set.lock().keys {
                self.freed(watched.cached.take_if(|cached| now >= cached.until));
            }
        }
    }
}

/// The primary's side.
impl NearCache {
    /// Returns the milliseconds for which the requesting member may cache the value, possibly 0. Call this before the
    /// partition changes.
    pub(super) fn allow(&self, copy: &PartitionCopy, routed: RoutedCommand<'_>, cx: &CallContext<'_>) -> u64 {
        let [_, key] = routed.args else { return 0 };
        if !self.is_on() || routed.command.id != CommandId::Get || !copy.can_read_locally() {
            return 0;
        }
        let entry = copy.store.peek(&cx.shared.partitions.default_map, *key, cx.now());
        let Some(entry) = entry.filter(|entry| entry.string_len().is_some_and(|length| length <= MAX_VALUE)) else {
            return 0;
        };
        // A cached copy of a loaded row must not outlive the promise about its age (rule G11, maximum age).
        let usable_until = cx.shared.partitions.protection.rules().loads().find(key).map(Template::usable_until);
        let left = entry.expires().into_iter().chain(usable_until).min().map_or(u64::MAX, |at| at.since(cx.now()));
        left.min(self.config.ttl.as_millis() as u64)
    }
}

fn hash_key(key: &[u8]) -> u64 {
    let word = |part: &[u8]| part.iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    key.chunks(8).fold(mix(key.len() as u64), |hash, part| mix(hash ^ word(part)))
}

//! Bulk invalidation by prefix or tag (rule R3, groups of keys).
//!
//! Invalidating a prefix writes one entry to the hidden map [`INVALIDATIONS`](super::INVALIDATIONS), however many keys
//! match. Entries with older versions count as expired without being touched. Once none of them may be served stale, a
//! sweep removes them. The invalidation itself is removed when it is no longer needed to refuse late fills. Tags work
//! the same way, in the map [`INVALIDATED_TAGS`].
//!
//! A repeated invalidation keeps the times at which older entries expired. Invalidations in quick succession are merged
//! at the time of the first, so entries may expire a little early, but never late.

pub(super) mod retired_tags;

use std::{collections::BTreeMap, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use self::retired_tags::RetiredTags;
use super::{
    Change, Entry, INVALIDATED_TAGS, Tags,
    map_names::{Database, is_refills},
    tags,
};
use crate::{clock::Millis, version::Version};

/// Accounted bytes of an invalidation besides its prefix.
const OVERHEAD: usize = 64;

/// Maximum expiry times kept per invalidation. Two times within this fraction of its retention are merged.
const MAX_ENDS: usize = 8;

pub(super) struct Invalidation {
    /// The expiry times of entries below each version, oldest first. Entries above the last version are valid.
    ends: SmallVec<(Version, Millis), 1>,
    /// The time of the latest invalidation.
    last: Millis,
    /// How long the invalidation is retained after those times.
    lasts: Duration,
}

impl Invalidation {
    fn new(version: Version, first: Millis, last: Millis, lasts: Duration) -> Self {
        Self { ends: [(version, first)].into(), last, lasts }
    }

    fn version(&self) -> Version {
        self.ends.last().map_or_else(Version::default, |(version, _)| *version)
    }

    /// Returns the expiry time of the oldest invalidated entries that may still be stored.
    fn first(&self) -> Millis {
        self.ends.first().map_or(self.last, |(_, at)| *at)
    }

    /// Returns when entries of this version were invalidated, or `None` if they are valid.
    fn ended(&self, version: Version) -> Option<Millis> {
        let is_older = |than: Version| version < than || mutant!("invalidation_ends_later_values_too");
        self.ends.iter().find(|(below, _)| is_older(*below)).map(|(_, at)| *at)
    }

    /// Records another invalidation of the same prefix or tag.
    fn repeat(&mut self, version: Version, at: Millis, lasts: Duration) {
        self.last = at;
        self.lasts = lasts;
        match self.ends.last_mut() {
            Some((newest, before)) if at < *before + lasts / MAX_ENDS as u32 => *newest = version,
            _ => self.ends.push((version, at)),
        }
        if self.ends.len() > MAX_ENDS {
            self.ends[1].1 = self.ends[0].1;
            self.ends.remove(0);
        }
    }
}

/// A sweep's position and start time. The sweep removes the entries that could no longer be served at that time.
#[derive(Clone, Copy)]
pub(super) struct Sweep {
    pub(super) position: u64,
    begun: Millis,
}

/// Which invalidated entries a sweep removes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Those whose invalidation has been retained long enough. One sweep then serves many invalidations.
    Routine,
    /// All that may not be served stale, because their memory is needed.
    Backlog,
}

/// Everything that was invalidated in a store.
#[derive(Default)]
pub struct Invalidated {
    pub(super) prefixes: Invalidations,
    pub(super) tags: Invalidations,
    pub(super) retired_tags: RetiredTags,
}

impl Invalidated {
    /// Returns when a prefix or tag was first invalidated, if values that expired then may still be stored. `kind` is
    /// the hidden map for prefixes or for tags.
    pub fn began(&self, kind: &[u8], name: &[u8]) -> Option<Millis> {
        self.of_kind(kind).by_name.get(name).map(Invalidation::first)
    }

    /// Call this when a copy was rebuilt from entries instead of changes: it may have missed invalidations up to the
    /// change `last`.
    pub fn forget_details(&mut self, last: Version) {
        self.retired_tags.mark_incomplete_through(last);
        self.prefixes.forget_details();
        self.tags.forget_details();
    }

    /// When one of these tags was last invalidated, and by which change.
    pub fn last_of_tags(&self, tags: &Tags) -> Option<(Millis, Version)> {
        self.tags.of_tags(tags.iter()).map(|known| (known.last, known.version())).max_by_key(|(_, version)| *version)
    }

    /// Whether one of these tags may have been invalidated after the version `begun`, at which a fill began.
    pub fn has_tag_overtaken_fill(&self, tags: &Tags, begun: Version) -> bool {
        self.last_of_tags(tags).is_some_and(|(_, version)| version > begun)
            || self.retired_tags.may_be_newer_than(tags, begun) && !mutant!("swept_tag_invalidations_are_forgotten")
    }

    /// When a key was last invalidated with each of its prefixes, whether or not it had an entry.
    pub fn times_of_prefixes(&self, map: &[u8], key: &[u8]) -> impl Iterator<Item = Millis> {
        self.prefixes.of(map, key).map(|invalidation| invalidation.last)
    }

    /// Whether one more prefix or tag can be invalidated, with a limit of about `most` bytes for each of the two kinds.
    pub fn has_capacity(&self, kind: &[u8], name: &[u8], most: usize) -> bool {
        self.of_kind(kind).has_capacity(name, most)
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.tags.is_empty()
    }

    /// Selects tag or prefix invalidations by the name of their hidden map.
    pub(super) fn of_kind(&self, kind: &[u8]) -> &Invalidations {
        if kind == INVALIDATED_TAGS { &self.tags } else { &self.prefixes }
    }

    pub(super) fn of_kind_mut(&mut self, kind: &[u8]) -> &mut Invalidations {
        if kind == INVALIDATED_TAGS { &mut self.tags } else { &mut self.prefixes }
    }

    /// Returns when an entry was first invalidated by a prefix or tag, or `None` if it is valid.
    #[inline]
    pub(super) fn ended(&self, map: &[u8], key: &[u8], entry: Entry<'_>) -> Option<Millis> {
        if self.is_empty() {
            return None;
        }
        let of_tags = self.tags.of_tags(tags::iter(entry.tags())).filter(|_| !mutant!("invalidated_tags_end_nothing"));
        self.prefixes.of(map, key).chain(of_tags).filter_map(|known| known.ended(entry.version())).min()
    }
}

/// A store's prefix invalidations or tag invalidations, indexed from their entries.
#[derive(Default)]
pub(super) struct Invalidations {
    /// The default map. Invalidations apply to its keys and to those of the other databases.
    map: Bytes,
    by_name: BTreeMap<Bytes, Invalidation>,
    /// How many prefixes have each length.
    lengths: BTreeMap<usize, usize>,
    bytes: usize,
    sweep: Option<Sweep>,
}

/// Returns the change that invalidates a map's keys with the prefix or tag `name`. `kind` is the hidden map for
/// prefixes or for tags, `first` comes from [`Invalidated::began`], and `lasts` is the retention.
pub(crate) fn invalidation<'a>(
    kind: &'static [u8],
    name: &'a [u8],
    map: &[u8],
    first: Option<Millis>,
    now: Millis,
    lasts: Duration,
) -> Change<'a> {
    let mut value = BytesMut::with_capacity(16 + map.len());
    value.put_u64(lasts.as_millis() as u64);
    value.put_u64(first.map_or(0, |first| now.since(first)));
    value.put_slice(map);
    Change::Put {
        map: kind,
        key: name.into(),
        value: value.freeze().into(),
        dictionary: None,
        expires: Some(now + lasts),
        tags: Tags::default(),
    }
}

impl Invalidations {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Whether another invalidation fits into `most` bytes. A refused client can use a shorter prefix: prefixes shorter
    /// than the average get twice the space, and the empty prefix is always accepted.
    pub(super) fn has_capacity(&self, prefix: &[u8], most: usize) -> bool {
        let is_shorter_than_most = (OVERHEAD + prefix.len()) * self.by_name.len() < self.bytes;
        prefix.is_empty() || self.bytes < if is_shorter_than_most { 2 * most } else { most }
    }

    /// Indexes an invalidation entry that was written.
    pub(super) fn add(&mut self, prefix: &[u8], value: &[u8], expires: Millis, version: Version) {
        let (numbers, _) = value.as_chunks::<8>();
        let ([lasts, since_first, ..], Some(map)) = (numbers, value.get(16..)) else { return };
        let duration = |bytes: &[u8; 8]| Duration::from_millis(u64::from_be_bytes(*bytes));
        let lasts = duration(lasts);
        let last = expires - lasts;
        if self.map != map {
            self.map = Bytes::copy_from_slice(map);
        }
        match self.by_name.get_mut(prefix) {
            Some(known) if known.version() < version => return known.repeat(version, last, lasts),
            Some(known) if known.version() == version => return,
            _ => {}
        }
        let invalidation = Invalidation::new(version, last - duration(since_first), last, lasts);
        if self.by_name.insert(Bytes::copy_from_slice(prefix), invalidation).is_none() {
            *self.lengths.entry(prefix.len()).or_default() += 1;
            self.bytes += OVERHEAD + prefix.len();
        }
    }

    /// Drops an invalidation whose entry was removed.
    pub(super) fn remove(&mut self, prefix: &[u8]) {
        if self.by_name.remove(prefix).is_none() {
            return;
        }
        self.bytes -= OVERHEAD + prefix.len();
        if let Some(count) = self.lengths.get_mut(&prefix.len()) {
            *count -= 1;
            if *count == 0 {
                self.lengths.remove(&prefix.len());
            }
        }
    }

    /// Resets the history after a rebuild: invalidations may have been missed, and entries may have reappeared behind
    /// the sweep.
    pub(super) fn forget_details(&mut self) {
        self.sweep = None;
        for known in self.by_name.values_mut() {
            known.ends = [(known.version(), known.first())].into();
        }
    }

    /// Returns the invalidations of these tags.
    pub(super) fn of_tags<'t>(&self, tags: impl Iterator<Item = &'t [u8]>) -> impl Iterator<Item = &Invalidation> {
        tags.filter_map(|tag| self.by_name.get(tag))
    }

    /// Returns the invalidations of a key's prefixes.
    pub(super) fn of(&self, map: &[u8], key: &[u8]) -> impl Iterator<Item = &Invalidation> {
        let is_about = !self.is_empty() && (self.map == map || is_refills(map) || Database::reserves(map));
        let lengths = if is_about { self.lengths.range(..=key.len()) } else { self.lengths.range(0..0) };
        lengths.filter_map(|(length, _)| self.by_name.get(&key[..*length]))
    }

    /// Returns the sweep in progress, or a new sweep if one is due.
    pub(super) fn sweep(&self, now: Millis, urgency: Urgency) -> Option<Sweep> {
        self.sweep.or_else(|| {
            let is_due = |known: &Invalidation| urgency == Urgency::Backlog || known.first() + known.lasts < now;
            self.by_name.values().any(is_due).then_some(Sweep { position: 0, begun: now })
        })
    }

    /// Records a sweep's progress. At the end of the sweep, returns the prefixes whose invalidations are no longer
    /// needed.
    pub(super) fn swept_to(&mut self, sweep: Sweep, next: Option<u64>) -> Vec<Bytes> {
        self.sweep = next.map(|position| Sweep { position, ..sweep });
        if self.sweep.is_some() {
            return Vec::new();
        }
        let mut over = Vec::new();
        for (prefix, known) in &mut self.by_name {
            if known.last + known.lasts < sweep.begun {
                over.push(prefix.clone());
                continue;
            }
            // The sweep has removed all entries whose retention ended before it began.
            let version = known.version();
            let lasts = known.lasts;
            known.ends.retain(|(_, at)| *at + lasts >= sweep.begun);
            if known.ends.is_empty() {
                known.ends.push((version, known.last));
            }
        }
        over
    }
}

impl Sweep {
    /// Whether the sweep removes an entry to which these invalidations apply.
    pub(super) fn removes<'i>(
        self,
        mut invalidations: impl Iterator<Item = &'i Invalidation>,
        version: Version,
    ) -> bool {
        invalidations.any(|known| known.ended(version).is_some_and(|ended| ended + known.lasts < self.begun))
    }
}

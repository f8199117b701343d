//! Finds *dead* entries and fields: those that have expired or were invalidated, and may not be served stale any more
//! (rule W4, expiry and eviction).

use bytes::Bytes;

use super::{TICK_BITS, pair, tick};
use crate::{
    clock::Millis,
    entries::{
        Cause, CollectionEdit, INVALIDATED_TAGS, INVALIDATIONS, Op, Store,
        collection::{Edit, Element, Kind, push},
        entry::EntryBox,
        invalidations::{Sweep, Urgency},
        tags,
    },
};

/// Entries that one step of a sweep for invalidated entries examines.
const SWEPT_AT_ONCE: usize = 2000;
/// Entries of the current tick that a search may skip because they are still alive, per entry that it may remove.
const SKIPPED_FOR_EACH: usize = 2;
/// An estimate counts up to this many deadlines. Beyond that, it assumes that all have passed.
const MAX_COUNTED: usize = 1024;
/// Entries that an estimate reads for each reason of death.
const SAMPLES: usize = 8;

impl Store {
    /// Returns the latest time before `now` at which [`Store::expired`] has no living entries to skip.
    pub fn end_of_last_tick(now: Millis) -> Millis {
        Millis((now.0 >> TICK_BITS << TICK_BITS).saturating_sub(1))
    }

    /// Returns a time before which nothing is dead, or `None` if nothing will die.
    pub fn first_death(&self) -> Option<Millis> {
        let entry =
            self.deadlines.due(None, Millis(u64::MAX)).next().map(|(tick, _)| Millis(u64::from(tick) << TICK_BITS));
        let invalidation = (!self.invalidated.is_empty()).then_some(Millis(0));
        [entry, self.field_deadlines.first(), invalidation].into_iter().flatten().min()
    }

    /// Returns up to `limit` expired entries for the caller to remove, as (map, key). Cheap if there are none. A call
    /// skips a limited number of entries that expire within the next 64 ms, and the next call continues after them.
    pub fn expired(&mut self, now: Millis, limit: usize) -> Vec<(Bytes, Bytes)> {
        let mut removed = Vec::new();
        let mut skipped = 0;
        let mut next = None;
        'search: for (due, hash) in self.deadlines.due(self.next_expired, now) {
            for entry in self.with_hash(hash).filter(|entry| tick(self.kept_until(entry)) == due) {
                if removed.len() >= limit || skipped >= limit.saturating_mul(SKIPPED_FOR_EACH) {
                    next = Some(pair(due, hash));
                    break 'search;
                }
                if self.kept_until(entry) < now.0 {
                    removed.push(self.map_and_key(entry));
                } else {
                    skipped += 1;
                }
            }
        }
        self.next_expired = next;
        removed
    }

    /// Returns the changes that remove expired fields of hashes: at most `limit` changes, with about `max_bytes` in
    /// total (rule C11, field expiry).
    pub fn expired_fields(&self, now: Millis, limit: usize, mut max_bytes: usize) -> Vec<Op> {
        let mut changes = Vec::new();
        for entry in self.field_deadlines.due(now).flat_map(|position| self.with_hash(position)).take(limit) {
            let Some(fields) = entry.fields().filter(|_| max_bytes > 0) else { continue };
            let (map, key) = self.map_and_key(entry);
            // A new version would make an invalidated hash valid again.
            if self.peek(&map, &key[..], now).is_none() {
                changes.push(Op::Remove { map, key, cause: Cause::Expired });
                continue;
            }
            let mut removals = Vec::new();
            for field in fields.expiring_fields() {
                if field.rank >= Some(now.0) || removals.len() >= max_bytes {
                    break;
                }
                push(Edit::Remove(Element { name: field.name, rank: None, data: &[] }), &mut removals);
            }
            max_bytes = max_bytes.saturating_sub(removals.len());
            let edit = CollectionEdit { kind: Kind::Hash, base: Some(entry.version()), elements: removals.into() };
            changes.push(Op::Edit { map, key, edit, expires: entry.deadline() });
        }
        changes
    }

    /// As [`Store::expired`], for entries that were invalidated by prefix or tag. Advances the sweep, and at its end
    /// also returns the invalidations that are no longer needed.
    pub fn swept(&mut self, now: Millis, limit: usize, urgency: Urgency) -> Vec<(Bytes, Bytes)> {
        let mut removed = self.swept_by(INVALIDATIONS, now, limit, urgency);
        removed.append(&mut self.swept_by(INVALIDATED_TAGS, now, limit, urgency));
        removed
    }

    fn swept_by(&mut self, kind: &'static [u8], now: Millis, limit: usize, urgency: Urgency) -> Vec<(Bytes, Bytes)> {
        let Some(sweep) = self.invalidated.of_kind(kind).sweep(now, urgency) else { return Vec::new() };
        let mut removed = Vec::new();
        let mut last = None;
        let mut next = None;
        for (seen, (hash, entry)) in self.from(sweep.position).enumerate() {
            if (seen >= SWEPT_AT_ONCE || removed.len() >= limit) && last != Some(hash) {
                next = Some(hash);
                break;
            }
            last = Some(hash);
            if self.is_swept(entry, kind, sweep) || urgency == Urgency::Backlog && self.is_invalid_for_good(entry, now)
            {
                removed.push(self.map_and_key(entry));
            }
        }
        let over = self.invalidated.of_kind_mut(kind).swept_to(sweep, next);
        removed.extend(over.into_iter().map(|name| (Bytes::from_static(kind), name)));
        removed
    }

    fn is_swept(&self, entry: &EntryBox, kind: &[u8], sweep: Sweep) -> bool {
        if kind == INVALIDATED_TAGS {
            sweep.removes(self.invalidated.tags.of_tags(tags::iter(entry.tags())), entry.version())
        } else {
            sweep.removes(self.invalidated.prefixes.of(self.maps.name(entry.map()), entry.key()), entry.version())
        }
    }

    /// Whether an entry was invalidated, and may not be served stale any more.
    fn is_invalid_for_good(&self, entry: &EntryBox, now: Millis) -> bool {
        let (map, key) = (self.maps.name(entry.map()), entry.key());
        let ended = entry.view(Millis(0)).and_then(|view| self.invalidated.ended(map, key, view));
        ended.is_some_and(|ended| self.accounting.groups.kept_until(map, key, ended.0) <= now.0)
    }

    /// Whether [`Store::swept`] would examine entries.
    pub fn is_sweep_due(&self, now: Millis, urgency: Urgency) -> bool {
        [INVALIDATIONS, INVALIDATED_TAGS]
            .iter()
            .any(|kind| self.invalidated.of_kind(kind).sweep(now, urgency).is_some())
    }

    /// Estimates the bytes of dead entries and fields from a few samples, which `random` selects.
    pub fn dead_bytes(&self, now: Millis, random: u64) -> u64 {
        let bytes = self.expired_bytes(now) + self.expired_field_bytes(now) + self.invalidated_bytes(now, random);
        bytes.min(self.bytes())
    }

    fn expired_bytes(&self, now: Millis) -> u64 {
        let due = || self.deadlines.due(None, now);
        let entries = due().take(SAMPLES).flat_map(|(_, hash)| self.with_hash(hash));
        let sampled: u64 = entries.filter(|entry| self.kept_until(entry) < now.0).map(EntryBox::bytes).sum();
        if sampled == 0 {
            return 0;
        }
        scale_up(sampled, count(due(), self.deadlines.len()))
    }

    fn expired_field_bytes(&self, now: Millis) -> u64 {
        let due = || self.field_deadlines.due(now);
        let dead_part = |entry: &EntryBox| {
            let fields = entry.fields()?;
            let expired = fields.expiring_fields().take_while(|field| field.rank < Some(now.0));
            Some(entry.bytes() * count(expired, fields.len()) as u64 / fields.len().max(1) as u64)
        };
        let sampled = due().take(SAMPLES).flat_map(|hash| self.with_hash(hash)).filter_map(dead_part).sum();
        scale_up(sampled, count(due(), self.field_deadlines.len()))
    }

    fn invalidated_bytes(&self, now: Millis, random: u64) -> u64 {
        if self.invalidated.is_empty() {
            return 0;
        }
        // A bucket is sorted by last use, so its first entries would be no fair sample.
        let bucket = self.table.bucket(self.table.random_bucket(random));
        let step = bucket.len().div_ceil(SAMPLES).max(1);
        let entries = bucket.iter().skip(random as usize % step).step_by(step);
        let count = entries.len().max(1) as u64;
        let dead: u64 = entries.filter(|entry| self.is_invalid_for_good(entry, now)).map(EntryBox::bytes).sum();
        dead * self.len() as u64 / count
    }
}

/// Counts `items`, or returns `all` if they are too many.
fn count<T>(items: impl Iterator<Item = T>, all: usize) -> usize {
    Some(items.take(MAX_COUNTED).count()).filter(|count| *count < MAX_COUNTED).unwrap_or(all)
}

/// Returns the bytes of `count` items, given those of the first [`SAMPLES`].
fn scale_up(sampled: u64, count: usize) -> u64 {
    sampled * count as u64 / count.clamp(1, SAMPLES) as u64
}

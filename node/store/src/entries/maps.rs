//! Names of the maps that have entries in a partition.
//!
//! A map is a named set of keys, like a numbered database of Redis. Entries refer to their map by a small number, so
//! each name is kept once. A map exists as long as it has entries; then its number is reused.

use std::collections::BTreeMap;

use bytes::Bytes;
use mizuya_wire::admin::DatabaseSize;

use super::{
    hash::HashOrder,
    key::bytes_equal,
    map_names::{Database, is_hidden},
};
use crate::clock::Millis;

/// A map's number within its partition, of no meaning elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MapId(pub(super) u32);

struct Map {
    name: Bytes,
    order: HashOrder,
    entries: usize,
    /// The entries with a deadline, and the sum of their deadlines.
    expiring: u64,
    deadline_sum: u128,
}

/// Accounted bytes of a map besides its name.
pub const MAP_OVERHEAD: u64 = 128;

pub(super) struct Maps {
    seed: u64,
    ids: BTreeMap<Bytes, MapId>,
    #[allow(clippy::struct_field_names)] // they are the maps
    maps: Vec<Option<Map>>,
    free: Vec<MapId>,
    /// The number of hidden maps. Every write looks some up, and usually none exist.
    hidden: usize,
    bytes: u64,
}

/// A map's name that can be kept without a copy, if the map has entries.
#[derive(Clone, Copy)]
pub(super) struct MapName<'a> {
    pub(super) name: &'a [u8],
    maps: &'a Maps,
}

impl MapName<'_> {
    pub(super) fn to_bytes(self) -> Bytes {
        self.maps.find(self.name).map_or_else(|| Bytes::copy_from_slice(self.name), |id| self.maps.name(id).clone())
    }
}

impl Maps {
    pub(super) fn named<'a>(&'a self, name: &'a [u8]) -> MapName<'a> {
        MapName { name, maps: self }
    }

    /// `seed` is the one of [`HashOrder`].
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ids: BTreeMap::new(), maps: Vec::new(), free: Vec::new(), hidden: 0, bytes: 0 }
    }

    #[inline]
    pub(super) fn find(&self, name: &[u8]) -> Option<MapId> {
        // Most partitions have a single map.
        match self.maps.first() {
            Some(Some(first)) if first.name.len() == name.len() && bytes_equal(&first.name, name) => Some(MapId(0)),
            _ => self.ids.get(name).copied(),
        }
    }

    /// Finds or creates a map. [`Maps::entry_added`] must follow, because a map without entries would never be removed.
    pub(super) fn find_or_add(&mut self, name: &[u8]) -> MapId {
        if let Some(id) = self.find(name) {
            return id;
        }
        let name = Bytes::copy_from_slice(name);
        let id = self.free.pop().unwrap_or(MapId(self.maps.len() as u32));
        if id.0 as usize == self.maps.len() {
            self.maps.push(None);
        }
        self.hidden += usize::from(is_hidden(&name));
        self.bytes += name.len() as u64 + MAP_OVERHEAD;
        let order = HashOrder::new(self.seed, &name);
        self.maps[id.0 as usize] = Some(Map { order, name: name.clone(), entries: 0, expiring: 0, deadline_sum: 0 });
        self.ids.insert(name, id);
        id
    }

    pub(super) fn names(&self) -> Vec<Bytes> {
        self.ids.keys().cloned().collect()
    }

    /// The maps that Olric's commands can name, sorted by name, with their numbers of entries.
    pub(super) fn named_sizes(&self) -> impl Iterator<Item = (&Bytes, usize)> {
        let names = self.ids.keys().filter(|name| !is_hidden(name) && !Database::reserves(name));
        names.map(|name| (name, self.entries(name)))
    }

    pub(super) fn entry_added(&mut self, id: MapId) {
        if let Some(map) = &mut self.maps[id.0 as usize] {
            map.entries += 1;
        }
    }

    pub(super) fn entry_removed(&mut self, id: MapId) {
        let Some(map) = &mut self.maps[id.0 as usize] else { return };
        map.entries -= 1;
        if map.entries == 0 {
            self.remove(id);
        }
    }

    #[inline]
    pub(super) fn deadline_added(&mut self, id: MapId, deadline: Option<Millis>) {
        if let Some(deadline) = deadline
            && let Some(map) = &mut self.maps[id.0 as usize]
        {
            map.expiring += 1;
            map.deadline_sum += u128::from(deadline.0);
        }
    }

    #[inline]
    pub(super) fn deadline_removed(&mut self, id: MapId, deadline: Option<Millis>) {
        if let Some(deadline) = deadline
            && let Some(map) = &mut self.maps[id.0 as usize]
        {
            map.expiring -= 1;
            map.deadline_sum -= u128::from(deadline.0);
        }
    }

    pub(super) fn database_sizes(&self, default_map: &[u8], now: Millis) -> impl Iterator<Item = DatabaseSize> {
        Database::all().filter_map(move |database| {
            let map = self.maps[self.find(database.map(default_map))?.0 as usize].as_ref()?;
            let ttl_sum = map.deadline_sum.saturating_sub(u128::from(map.expiring) * u128::from(now.0));
            Some(DatabaseSize {
                database: database.number().into(),
                keys: map.entries as u64,
                expires: map.expiring,
                ttl_sum_ms: u64::try_from(ttl_sum).unwrap_or(u64::MAX),
            })
        })
    }

    /// Removes a map whose entries were all removed.
    pub(super) fn remove(&mut self, id: MapId) {
        let Some(map) = self.maps[id.0 as usize].take() else { return };
        self.hidden -= usize::from(is_hidden(&map.name));
        self.bytes -= map.name.len() as u64 + MAP_OVERHEAD;
        self.ids.remove(&map.name);
        self.free.push(id);
    }

    pub(super) fn name(&self, id: MapId) -> &Bytes {
        static NONE: Bytes = Bytes::new();
        self.maps[id.0 as usize].as_ref().map_or(&NONE, |map| &map.name)
    }

    /// The position of a key's entry in hash order, whether or not it exists.
    #[inline]
    pub(super) fn position(&self, id: MapId, key: &[u8]) -> u64 {
        self.maps[id.0 as usize].as_ref().map_or(0, |map| map.order.position(key))
    }

    pub(super) fn hidden_entries(&self) -> usize {
        // The names of hidden maps sort first.
        self.ids
            .keys()
            .skip_while(|name| name.is_empty())
            .take_while(|name| is_hidden(name))
            .map(|name| self.entries(name))
            .sum()
    }

    #[inline]
    pub(super) fn entries(&self, name: &[u8]) -> usize {
        if self.hidden == 0 && is_hidden(name) {
            return 0;
        }
        let map = self.find(name).and_then(|id| self.maps[id.0 as usize].as_ref());
        map.map_or(0, |map| map.entries)
    }

    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

//! Values that consist of elements: hashes, sets, sorted sets and lists.
//!
//! All four are made of the same [`Element`]s, so that replication, snapshots, digests, eviction and expiry need not know which is
//! which. Only the commands do:
//!
//! | kind | name | rank | data |
//! |---|---|---|---|
//! | hash | field | when the field ends, if it does | its value |
//! | set | member | | |
//! | sorted set | member | its score | |
//! | list | | its place | the item |
//!
//! A small collection is one piece of packed elements in the entry's own block, as Redis' listpacks are: it needs less memory than
//! anything with pointers, and to search it is faster. A larger one is a [`Collection`] of pages, so that a change copies one page of
//! at most 2 KiB, whatever the size of the whole. Pages are shared, never changed: to copy a collection of a million elements to
//! another node or into a snapshot takes a list of its pages and no copy of them.

mod elements;
mod pages;
mod ranking;
mod table;
#[cfg(test)]
mod tests;

use std::{cmp::Ordering, ops::Range, sync::Arc};

use bytes::Bytes;

pub use self::elements::{Edit, Element, Elements, pack, push};
use self::{
    elements::spliced,
    pages::MAX_PAGE,
    ranking::{Ranking, compare},
    table::{Former, Table},
};
use super::HashOrder;

/// A collection of more bytes gets pages.
const MAX_PACKED: usize = MAX_PAGE;
/// Accounted bytes of a [`Collection`] without elements.
const FIXED_BYTES: usize = 192;

/// What a collection is. The numbers are stored and sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Hash = 1,
    Set = 2,
    SortedSet = 3,
    List = 4,
}

impl Kind {
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Hash, Self::Set, Self::SortedSet, Self::List].into_iter().find(|kind| *kind as u8 == number)
    }

    /// As `TYPE` names it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::List => "list",
        }
    }

    /// Whether its elements are in the order of their ranks.
    fn is_sorted(self) -> bool {
        matches!(self, Self::SortedSet | Self::List)
    }
}

/// In which direction elements are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Ascending,
    Descending,
}

/// A large collection.
#[derive(Clone, Debug)]
pub struct Collection {
    kind: Kind,
    /// In which the names are.
    order: HashOrder,
    length: usize,
    /// By name. A list has none.
    by_name: Table,
    /// Those with a rank, by rank.
    by_rank: Ranking,
}

impl Collection {
    fn new(kind: Kind, order: HashOrder) -> Self {
        Self { kind, order, length: 0, by_name: Table::default(), by_rank: Ranking::default() }
    }

    /// Accounted bytes.
    pub(super) fn bytes(&self) -> usize {
        FIXED_BYTES + self.by_name.bytes() + self.by_rank.bytes()
    }

    /// Makes packed changes.
    pub(super) fn apply(&mut self, edits: &[u8]) {
        let mut edits = Elements::new(edits);
        while let Some(edit) = edits.next_edit() {
            self.edit(edit);
        }
    }

    fn edit(&mut self, edit: Edit<'_>) {
        let (element, is_put) = match edit {
            Edit::Put(element) => (element, true),
            Edit::Remove(element) => (element, false),
        };
        let was_there = if self.kind == Kind::List {
            if is_put { self.by_rank.put(element) } else { self.by_rank.remove(&element) }
        } else {
            let former = if is_put {
                self.by_name.put(&self.order, element)
            } else {
                self.by_name.remove(&self.order, element.name)
            };
            let unranked = Element { data: &[], ..element };
            if let Some(Former { rank: rank @ Some(_) }) = former {
                self.by_rank.remove(&Element { rank, ..unranked });
            }
            if is_put && element.rank.is_some() {
                self.by_rank.put(unranked);
            }
            former.is_some()
        };
        match (is_put, was_there) {
            (true, false) => self.length += 1,
            (false, true) => self.length -= 1,
            _ => {}
        }
    }

    fn pages(&self) -> impl Iterator<Item = &Bytes> {
        let of_list = (self.kind == Kind::List).then(|| self.by_rank.pages());
        of_list.into_iter().flatten().chain(self.by_name.pages())
    }
}

/// A collection after a change: packed, with its kind before the elements, or large.
#[derive(Clone, Debug)]
pub(super) enum Edited {
    Packed(Vec<u8>),
    Large(Arc<Collection>),
}

/// Changes a collection that was packed until now. `old` is empty for a new one.
pub(super) fn edit_packed(kind: Kind, old: &[u8], edits: &[u8], order: HashOrder) -> Edited {
    let old = old.get(1..).unwrap_or_default();
    if old.len() + edits.len() <= MAX_PACKED {
        let mut edited = old.to_vec();
        let mut edits = Elements::new(edits);
        while let Some(edit) = edits.next_edit() {
            edited = edit_elements(kind, edited, edit);
        }
        edited.insert(0, kind as u8);
        return Edited::Packed(edited);
    }
    let mut large = Collection::new(kind, order);
    Elements::new(old).for_each(|element| large.edit(Edit::Put(element)));
    large.apply(edits);
    Edited::Large(Arc::new(large))
}

fn edit_elements(kind: Kind, old: Vec<u8>, edit: Edit<'_>) -> Vec<u8> {
    let (element, new) = match edit {
        Edit::Put(element) => (element, Some(element)),
        Edit::Remove(element) => (element, None),
    };
    let is_it = |other: &Element<'_>| match kind {
        Kind::List => other.rank == element.rank,
        _ => other.name == element.name,
    };
    let found = Elements::new(&old).locate(is_it).map(|(range, _)| range);
    if !kind.is_sorted() {
        let end = old.len()..old.len();
        return if found.is_none() && new.is_none() { old } else { spliced(&old, found.unwrap_or(end), new) };
    }
    let others = found.map_or_else(|| old.clone(), |range| spliced(&old, range, None));
    if new.is_none() {
        return others;
    }
    let place = Elements::new(&others).place(|other| compare(other, &element) == Ordering::Greater);
    spliced(&others, place..place, new)
}

/// What a command sees of a collection.
#[derive(Clone, Copy)]
pub enum CollectionView<'a> {
    /// With its kind before the elements.
    Packed(&'a [u8]),
    Large(&'a Collection),
}

impl<'a> CollectionView<'a> {
    pub fn kind(self) -> Kind {
        match self {
            Self::Packed(bytes) => bytes.first().and_then(|number| Kind::from_number(*number)).unwrap_or(Kind::Hash),
            Self::Large(collection) => collection.kind,
        }
    }

    pub fn len(self) -> usize {
        match self {
            Self::Packed(_) => self.elements().count(),
            Self::Large(collection) => collection.length,
        }
    }

    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// About how many bytes its elements have.
    pub fn size(self) -> usize {
        match self {
            Self::Packed(bytes) => bytes.len(),
            Self::Large(collection) => collection.bytes(),
        }
    }

    /// The element with this name.
    pub fn get(self, name: &[u8]) -> Option<Element<'a>> {
        match self {
            Self::Packed(_) => self.elements().find(|element| element.name == name),
            Self::Large(collection) => collection.by_name.get(&collection.order, name),
        }
    }

    /// All elements. Those of a list are in order.
    pub fn elements(self) -> impl Iterator<Item = Element<'a>> {
        let (packed, large) = match self {
            Self::Packed(bytes) => (bytes.get(1..), None),
            Self::Large(collection) => (None, Some(collection.pages().map(|page| &page[..]))),
        };
        packed.into_iter().chain(large.into_iter().flatten()).flat_map(Elements::new)
    }

    /// The elements at these places in the order of their ranks. In a hash, only fields that end have one.
    pub fn range(self, places: Range<usize>) -> Vec<Element<'a>> {
        match self {
            Self::Packed(_) => self.sorted().into_iter().skip(places.start).take(places.len()).collect(),
            Self::Large(collection) => collection.by_rank.range(places),
        }
    }

    /// How many elements `is_before` accepts. It must accept a first part of the order of ranks.
    pub fn count(self, is_before: impl Fn(&Element<'_>) -> bool) -> usize {
        match self {
            Self::Packed(_) => self.sorted().into_iter().take_while(is_before).count(),
            Self::Large(collection) => collection.by_rank.count(is_before),
        }
    }

    fn sorted(self) -> Vec<Element<'a>> {
        let mut elements: Vec<_> = self.elements().filter(|element| element.rank.is_some()).collect();
        if !self.kind().is_sorted() {
            elements.sort_unstable_by(compare);
        }
        elements
    }

    /// About `count` elements from a position in hash order on, and where to go on. A small collection comes as a whole.
    pub fn scan(self, from: u64, count: usize) -> (Vec<Element<'a>>, Option<u64>) {
        match self {
            Self::Packed(_) => (self.elements().collect(), None),
            Self::Large(collection) => collection.by_name.scan(&collection.order, from, count),
        }
    }

    /// All elements, packed, in pieces. Those of a large collection are shared.
    pub fn pieces(self) -> Vec<Bytes> {
        match self {
            Self::Packed(bytes) => vec![Bytes::copy_from_slice(bytes.get(1..).unwrap_or_default())],
            Self::Large(collection) => collection.pages().cloned().collect(),
        }
    }
}

//! Values that consist of elements: hashes, sets, sorted sets and lists.
//!
//! All four are made of the same [`Element`]s, so that replication, snapshots, digests, eviction and expiry need not
//! know which is which. Only the commands do:
//!
//! | kind | name | rank | data |
//! |---|---|---|---|
//! | hash | field | its deadline, if any | its value |
//! | set | member | | |
//! | sorted set | member | its score | |
//! | list | | its position | the item |
//!
//! A small collection is packed into the entry's own block, like a Redis listpack: that needs less memory than a
//! structure with pointers, and is faster to search. A larger one is a [`Collection`] of pages, so that a change copies
//! one page of about 1 KiB, whatever the collection's size. It is copied to another node, saved, sent to a client and
//! freed a few pages at a time (rule M3, short work).

mod bulk;
mod elements;
mod excerpt;
mod pages;
mod ranking;
mod table;
#[cfg(test)]
mod tests;
mod view;

use std::{ops::Range, sync::Arc};

use mizuya_settings::memory::MAX_VALUE_BYTES;

pub(super) use self::pages::DiscardedPages;
pub(crate) use self::pages::Measure;
use self::{
    bulk::Sorted,
    pages::PageTree,
    ranking::{Ranking, compare},
    table::ElementTable,
};
pub use self::{
    elements::{Edit, Element, Elements, pack, push},
    excerpt::Excerpt,
    view::CollectionView,
};
use super::{HashOrder, allocation::page_usage::PageUsage};

/// A collection of more bytes gets pages.
const MAX_PACKED: usize = 2 << 10;
/// A change rebuilds all pages if it has more than `length / REBUILT_FROM` edits, and more than `MIN_REBUILT`.
const REBUILT_FROM: usize = 6;
const MIN_REBUILT: usize = 100;
/// Accounted bytes of a [`Collection`] without its pages.
const FIXED_BYTES: usize = 192;

/// The type of a collection. The discriminants are part of the snapshot and wire formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Kind {
    Hash = 1,
    Set = 2,
    #[strum(serialize = "zset")]
    SortedSet = 3,
    List = 4,
}

impl Kind {
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Hash, Self::Set, Self::SortedSet, Self::List].into_iter().find(|kind| *kind as u8 == number)
    }

    /// As `TYPE` names it.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether an element that comes from a client has the parts that the table at the top of this module shows.
    pub fn allows(self, element: &Element<'_>) -> bool {
        match self {
            Self::Hash => true,
            Self::Set => element.rank.is_none() && element.data.is_empty(),
            Self::SortedSet => element.rank.is_some() && !element.score().is_nan() && element.data.is_empty(),
            // Far from both ends of `u64`, so that later pushes find free positions.
            Self::List => {
                element.name.is_empty() && element.rank.is_some_and(|place| (1 << 62..3 << 62).contains(&place))
            }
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

/// A large collection. A clone shares its pages.
#[derive(Clone, Debug)]
pub(super) struct Collection {
    kind: Kind,
    /// Empty in a list.
    by_name: ElementTable,
    /// The elements that have a rank. Only list items store their data here.
    by_rank: Ranking,
}

impl Collection {
    pub(super) fn new(kind: Kind, order: HashOrder) -> Self {
        Self { kind, by_name: ElementTable::new(order), by_rank: Ranking::default() }
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    pub(super) fn len(&self) -> usize {
        self.pages().len()
    }

    /// Accounted bytes.
    pub(super) fn bytes(&self) -> usize {
        FIXED_BYTES + self.by_name.pages.bytes() + self.by_rank.pages.bytes()
    }

    /// Visits the pages of both trees, numbered one after the other, from number `first` on. Returns the next number if
    /// the step ends before the last page.
    pub(super) fn defragment(&mut self, first: u32, usage: &mut PageUsage) -> Option<u32> {
        let by_name = self.by_name.pages.counts().pages;
        self.by_name
            .pages
            .defragment(first, usage)
            .or_else(|| self.by_rank.pages.defragment(first.saturating_sub(by_name), usage).map(|next| by_name + next))
    }

    /// Applies packed edits.
    pub(super) fn apply(&mut self, edits: &[u8]) {
        // Don't rebuild if that would copy a few long values, or more than one command may copy.
        if edits.len() > MAX_PACKED.max(self.bytes() / 64)
            && self.bytes() <= MAX_VALUE_BYTES
            && Elements::new(edits).count_edits() > (self.len() / REBUILT_FROM).max(MIN_REBUILT)
        {
            return self.rebuild(edits);
        }
        let mut edits = Elements::new(edits);
        while let Some(edit) = edits.next_edit() {
            match edit {
                Edit::Put(item) if self.kind == Kind::List => self.by_rank.put(item),
                Edit::Remove(item) if self.kind == Kind::List => self.by_rank.remove(&item),
                Edit::Put(element) => {
                    let former = self.by_name.put(element);
                    self.change_rank(element.name, former, element.rank);
                }
                Edit::Remove(element) => {
                    let former = self.by_name.remove(element.name);
                    self.change_rank(element.name, former, None);
                }
            }
        }
    }

    fn rebuild(&mut self, edits: &[u8]) {
        let with_old =
            || self.pages().from(0).map(|page| &page.elements[..]).chain([edits]).collect::<Vec<_>>().concat();
        let all = if self.len() == 0 { edits } else { &with_old() };
        // So that the old and the new pages are not in memory together.
        *self = Self::new(self.kind, self.by_name.order);
        if self.kind == Kind::List {
            self.by_rank.pages = Sorted::new(all, |item| item.rank.unwrap_or_default()).to_ranking(|item| item);
            return;
        }
        let sorted = Sorted::new(all, |element| self.by_name.order.position(element.name));
        self.by_name.pages = sorted.to_table();
        self.by_rank.pages = sorted.by_rank().to_ranking(|element| Element { data: &[], ..element });
    }

    fn change_rank(&mut self, name: &[u8], old: Option<u64>, new: Option<u64>) {
        if old.is_some() && old != new {
            self.by_rank.remove(&Element { name, rank: old, data: &[] });
        }
        if new.is_some() && old != new {
            self.by_rank.put(Element { name, rank: new, data: &[] });
        }
    }

    /// Packs about `max_bytes` of elements from a position on. Also returns the next position, or `None` at the end. An
    /// element's position is stable, and the same on every node: the hash of its name, or its rank in a list.
    pub(super) fn read_from(&self, position: u64, max_bytes: usize) -> (Vec<u8>, Option<u64>) {
        let mut packed = Vec::new();
        let mut add = |element| {
            push(Edit::Put(element), &mut packed);
            packed.len() < max_bytes
        };
        let next = if self.kind == Kind::List {
            let mut items = self.by_rank.pages.elements_from(self.by_rank.count(|item| item.rank < Some(position)));
            while items.next().is_some_and(&mut add) {}
            items.next().and_then(|item| item.rank)
        } else {
            self.by_name.scan(position, add)
        };
        (packed, next)
    }

    /// Moves the pages to `discarded`, which frees them in steps.
    pub(super) fn discard(self, discarded: &mut DiscardedPages) {
        discarded.add(self.by_name.pages);
        discarded.add(self.by_rank.pages);
    }

    /// Returns the page tree that contains every element.
    fn pages(&self) -> &PageTree {
        if self.kind == Kind::List { &self.by_rank.pages } else { &self.by_name.pages }
    }
}

/// A collection after a change: packed, with its kind before the elements, or large.
#[derive(Clone, Debug)]
pub(super) enum Edited {
    Packed(Vec<u8>),
    Large(Arc<Collection>),
}

/// Applies edits to a packed collection, and converts it to pages if it gets too large. `old` is empty for a new
/// collection.
pub(super) fn edit_packed(kind: Kind, old: &[u8], edits: &[u8], order: HashOrder) -> Edited {
    let old = old.get(1..).unwrap_or_default();
    if old.len() + edits.len() > MAX_PACKED {
        let mut large = Collection::new(kind, order);
        large.apply(old);
        large.apply(edits);
        return Edited::Large(Arc::new(large));
    }
    let mut packed = Vec::with_capacity(1 + old.len() + edits.len());
    packed.push(kind as u8);
    packed.extend_from_slice(old);
    let mut edits = Elements::new(edits);
    while let Some((edit, bytes)) = edits.next_with_bytes() {
        edit_elements(kind, &mut packed, edit, bytes);
    }
    Edited::Packed(packed)
}

/// Applies one edit to `packed`, which starts with the kind. `bytes` is the packed form of `edit`.
fn edit_elements(kind: Kind, packed: &mut Vec<u8>, edit: Edit<'_>, bytes: &[u8]) {
    let (Edit::Put(element) | Edit::Remove(element)) = edit;
    let is_it = |other: &Element<'_>| match kind {
        Kind::List => other.rank == element.rank,
        _ => other.is_named(element.name),
    };
    let end = packed.len();
    let former = Elements::new(&packed[1..]).locate(is_it).map_or(end..end, |(at, _)| at.start + 1..at.end + 1);
    match edit {
        Edit::Remove(_) => replace(packed, former, &[]),
        Edit::Put(_) if !kind.is_sorted() => replace(packed, former, bytes),
        Edit::Put(_) => {
            replace(packed, former, &[]);
            let at = 1 + Elements::new(&packed[1..]).place(|other| compare(other, &element).is_gt());
            replace(packed, at..at, bytes);
        }
    }
}

/// Replaces a range of bytes. `Vec::splice` would copy byte by byte.
fn replace(bytes: &mut Vec<u8>, old: Range<usize>, new: &[u8]) {
    let end = bytes.len();
    if old.len() != new.len() {
        bytes.extend_from_slice(new);
        bytes.copy_within(old.end..end, old.start + new.len());
        bytes.truncate(end - old.len() + new.len());
    }
    bytes[old.start..][..new.len()].copy_from_slice(new);
}

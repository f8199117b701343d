//! Reads a collection, whether it is small or large.

use std::ops::Range;

use bytes::Bytes;
use either::Either;

use super::{
    Collection, Kind, Order,
    elements::{Element, Elements},
    excerpt::Excerpt,
    pages::{MAX_PAGE, Measure, Page, PageTree},
};
use crate::clock::Millis;

/// A read-only view of a collection, for commands.
#[derive(Clone, Copy)]
pub struct CollectionView<'a> {
    kind: Kind,
    stored: Stored<'a>,
    /// Fields of a hash that have expired at this time are hidden (rule C11, field expiry). 0 for other kinds, whose
    /// ranks are not deadlines.
    now: Millis,
}

#[derive(Clone, Copy)]
enum Stored<'a> {
    Packed(&'a [u8]),
    Large(&'a Collection),
}

impl<'a> CollectionView<'a> {
    /// `bytes` has the kind before the elements.
    pub(in crate::entries) fn packed(bytes: &'a [u8]) -> Self {
        let kind = bytes.first().and_then(|number| Kind::from_number(*number)).unwrap_or(Kind::Hash);
        Self { kind, stored: Stored::Packed(bytes.get(1..).unwrap_or_default()), now: Millis(0) }
    }

    pub(in crate::entries) fn large(collection: &'a Collection) -> Self {
        Self { kind: collection.kind, stored: Stored::Large(collection), now: Millis(0) }
    }

    /// Returns a view that hides the fields that have expired at `now`.
    pub fn at(self, now: Millis) -> Self {
        if self.kind == Kind::Hash { Self { now, ..self } } else { self }
    }

    pub fn kind(self) -> Kind {
        self.kind
    }

    pub fn len(self) -> usize {
        match self.stored {
            Stored::Packed(_) => self.elements().count(),
            Stored::Large(collection) if self.kind == Kind::Hash => {
                collection.pages().len() - collection.by_rank.count(|field| !field.is_live(self.now))
            }
            Stored::Large(collection) => collection.pages().len(),
        }
    }

    pub fn is_empty(self) -> bool {
        match self.stored {
            Stored::Packed(_) => self.elements().next().is_none(),
            Stored::Large(_) => self.len() == 0,
        }
    }

    /// Whether the hash has expired fields that are not removed yet.
    pub fn hides_fields(self) -> bool {
        self.len() != Self { now: Millis(0), ..self }.len()
    }

    /// Returns the approximate size in bytes.
    pub fn size(self) -> usize {
        match self.stored {
            Stored::Packed(bytes) => bytes.len(),
            Stored::Large(collection) => collection.bytes(),
        }
    }

    /// The element with this name.
    pub fn get(self, name: &[u8]) -> Option<Element<'a>> {
        let mut candidates = match self.stored {
            Stored::Packed(bytes) => Elements::new(bytes),
            Stored::Large(collection) => collection.by_name.page_of(name).page.iter(),
        };
        candidates.find(|element| element.is_named(name)).filter(|element| element.is_live(self.now))
    }

    /// The element that `new` would replace.
    pub fn in_place_of(self, new: &Element<'_>) -> Option<Element<'a>> {
        if self.kind != Kind::List {
            return self.get(new.name);
        }
        self.elements_from(self.count(|item| item.rank < new.rank)).next().filter(|item| item.rank == new.rank)
    }

    /// Returns the value of a field or item, which must come from this view. A long value is shared instead of copied.
    pub fn value_of(self, element: &Element<'a>) -> Bytes {
        match self.stored {
            Stored::Large(collection) if element.data.len() > MAX_PAGE => {
                let found = if self.kind == Kind::List {
                    collection.by_rank.page_of(element)
                } else {
                    collection.by_name.page_of(element.name)
                };
                found.page.elements.slice_ref(element.data)
            }
            _ => Bytes::copy_from_slice(element.data),
        }
    }

    /// All elements. Those of a list are in order.
    pub fn elements(self) -> impl Iterator<Item = Element<'a>> {
        self.elements_from(0)
    }

    /// As [`Self::elements`], but skips the first `place` elements. Expired fields count towards `place`.
    pub fn elements_from(self, place: usize) -> impl Iterator<Item = Element<'a>> {
        let stored = match self.stored {
            Stored::Packed(bytes) => Either::Left(Elements::new(bytes).skip(place)),
            Stored::Large(collection) => Either::Right(collection.pages().elements_from(place)),
        };
        stored.filter(move |element| element.is_live(self.now))
    }

    /// Iterates over the elements of a sorted set or list at these indexes.
    pub fn range(self, places: Range<usize>) -> impl Iterator<Item = Element<'a>> {
        let from_start = match self.stored {
            Stored::Packed(bytes) => Either::Left(Elements::new(bytes).skip(places.start)),
            Stored::Large(collection) => Either::Right(collection.by_rank.pages.elements_from(places.start)),
        };
        from_start.take(places.len())
    }

    /// Counts the elements of a sorted set or list that `is_before` accepts. The accepted elements must form a prefix.
    pub fn count(self, is_before: impl Fn(&Element<'_>) -> bool) -> usize {
        match self.stored {
            Stored::Packed(bytes) => Elements::new(bytes).take_while(is_before).count(),
            Stored::Large(collection) => collection.by_rank.count(is_before),
        }
    }

    /// Visits the elements of a hash or set from a position in hash order on, until soon after `visit` has returned
    /// false. Returns the next position, or `None` at the end. A small collection is always visited completely.
    pub fn scan(self, from: u64, mut visit: impl FnMut(Element<'a>) -> bool) -> Option<u64> {
        if let Stored::Large(collection) = self.stored {
            return collection.by_name.scan(from, |element| !element.is_live(self.now) || visit(element));
        }
        for element in self.elements() {
            visit(element);
        }
        None
    }

    /// All fields of a hash or members of a set.
    pub fn excerpt_of_all(self) -> Excerpt {
        Excerpt::new(self.share(Collection::pages), Order::Ascending).without_expired(self.now, self.len())
    }

    /// As [`Self::excerpt_of_all`], for the names only. Copies the names if sharing pages would keep much longer values
    /// in memory.
    pub fn excerpt_of_names(self) -> Excerpt {
        fn name_of(field: Element<'_>) -> Element<'_> {
            Element { rank: None, data: &[], ..field }
        }
        let all = self.excerpt_of_all();
        if all.sum(Measure::PackedNames, |field| name_of(field).size()) > self.size() / 8 {
            return all;
        }
        Excerpt::new(PageTree::new(Page::new(0, self.elements().map(name_of))), Order::Ascending)
    }

    /// Returns an excerpt of the elements that [`Self::range`] selects.
    pub fn excerpt(self, places: Range<usize>, order: Order) -> Excerpt {
        Excerpt::new(self.share(|collection| &collection.by_rank.pages).slice(places), order)
    }

    fn share(self, pages_of: impl Fn(&Collection) -> &PageTree) -> PageTree {
        match self.stored {
            Stored::Packed(bytes) => {
                let length = Elements::new(bytes).count() as u32;
                PageTree::new(Page { first_hash: 0, length, elements: Bytes::copy_from_slice(bytes) })
            }
            Stored::Large(collection) => pages_of(collection).clone(),
        }
    }

    /// Returns a packed copy of all elements, including expired fields.
    pub fn to_packed(self) -> Bytes {
        match self.stored {
            Stored::Packed(bytes) => Bytes::copy_from_slice(bytes),
            Stored::Large(collection) => {
                collection.pages().from(0).map(|page| &page.elements[..]).collect::<Vec<_>>().concat().into()
            }
        }
    }

    /// The fields of a hash that have a deadline, the soonest first.
    pub(in crate::entries) fn expiring_fields(self) -> impl Iterator<Item = Element<'a>> {
        match self.stored {
            Stored::Packed(bytes) => {
                let mut fields: Vec<_> = Elements::new(bytes).filter(|field| field.rank.is_some()).collect();
                fields.sort_unstable_by_key(|field| field.rank);
                Either::Left(fields.into_iter())
            }
            Stored::Large(collection) => Either::Right(collection.by_rank.pages.elements_from(0)),
        }
    }
}

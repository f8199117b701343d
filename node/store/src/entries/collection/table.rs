//! The elements of a large collection by name.
//!
//! The elements are packed in pages, which are ordered by the hashes of the names. This order is the same on all nodes.
//! A page covers the hashes from its `first_hash` up to that of the next page, and is unsorted inside. A change copies
//! only one page.

use super::{
    elements::{Element, spliced},
    pages::{Found, Page, PageTree},
};
use crate::entries::HashOrder;

#[derive(Clone, Debug)]
pub(super) struct ElementTable {
    pub(super) order: HashOrder,
    pub(super) pages: PageTree,
}

impl ElementTable {
    pub(super) fn new(order: HashOrder) -> Self {
        Self { order, pages: PageTree::default() }
    }

    /// The page where an element is or would be.
    pub(super) fn page_of(&self, name: &[u8]) -> Found<'_> {
        let hash = self.order.position(name);
        self.pages.search(|page| page.first_hash <= hash)
    }

    /// Adds or replaces an element. Returns the replaced element's rank, if it had one.
    pub(super) fn put(&mut self, element: Element<'_>) -> Option<u64> {
        let Found { page, before } = self.page_of(element.name);
        let found = page.iter().locate(|other| other.is_named(element.name));
        let former_rank = found.as_ref().and_then(|(_, former)| former.rank);
        let length = page.length + u32::from(found.is_none());
        let end = page.elements.len();
        let replaced = found.map_or(end..end, |(range, _)| range);
        if let Some(all) = page.overflow(replaced.clone(), element) {
            let mut sorted: Vec<_> = all.into_iter().map(|it| (self.order.position(it.name), it)).collect();
            sorted.sort_by_key(|(hash, _)| *hash);
            self.pages.split(before.pages, page.cut(&sorted));
        } else {
            let elements = spliced(&page.elements, replaced, Some(element));
            self.pages.replace(before.pages, Page { first_hash: page.first_hash, length, elements });
        }
        former_rank
    }

    /// Returns the rank that the element had.
    pub(super) fn remove(&mut self, name: &[u8]) -> Option<u64> {
        let Found { page, before } = self.page_of(name);
        let (range, Element { rank, .. }) = page.iter().locate(|other| other.is_named(name))?;
        let elements = spliced(&page.elements, range, None);
        self.pages.shrink(before.pages, Page { first_hash: page.first_hash, length: page.length - 1, elements });
        rank
    }

    /// Visits the elements from a hash on, up to the end of the page in which `visit` returns false. Returns the hash
    /// to continue with, or `None` after the last element.
    pub(super) fn scan<'a>(&'a self, from: u64, mut visit: impl FnMut(Element<'a>) -> bool) -> Option<u64> {
        let first = self.pages.search(|page| page.first_hash <= from).before.pages;
        let mut wants_more = true;
        for page in self.pages.from(first) {
            if !wants_more {
                return Some(page.first_hash);
            }
            for element in page.iter() {
                if page.first_hash >= from || self.order.position(element.name) >= from {
                    wants_more &= visit(element);
                }
            }
        }
        None
    }
}

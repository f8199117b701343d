//! A point-in-time view of some elements of a collection, for a reply that is written later.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Order,
    elements::Element,
    pages::{Measure, PageTree},
};
use crate::clock::Millis;

/// Elements for a reply. An excerpt shares the pages of a large collection, so a million elements take no more time or
/// memory than ten.
#[derive(Clone, Debug, Default)]
pub struct Excerpt {
    pages: PageTree,
    /// The numbers of the pages that were not read yet.
    unread: Range<u32>,
    order: Order,
    /// Fields of a hash that have expired by then are left out. 0 for other kinds.
    now: Millis,
    length: usize,
}

impl Excerpt {
    pub(super) fn new(pages: PageTree, order: Order) -> Self {
        Self { unread: 0..pages.counts().pages, length: pages.len(), pages, order, now: Millis(0) }
    }

    /// Hides the fields that have expired at `now`. `length` is the number of remaining fields.
    pub(super) fn without_expired(self, now: Millis, length: usize) -> Self {
        Self { now, length, ..self }
    }

    /// Returns the number of elements, including those that were already read.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Returns the packed size of the elements in bytes.
    pub fn size(&self) -> usize {
        self.pages.counts().size as usize
    }

    /// Sums `size` over the elements, including those that were already read: see [`PageTree::sum`].
    pub(crate) fn sum(&self, measure: Measure, size: impl Fn(Element<'_>) -> usize) -> usize {
        if self.length == self.pages.len() {
            return self.pages.sum(measure, size);
        }
        // The cached sums include expired fields.
        self.pages.elements_from(0).filter(|element| element.is_live(self.now)).map(size).sum()
    }

    /// Visits the elements of the next page, each with the bytes that contain it. Returns whether more pages remain.
    pub fn read_page(&mut self, mut visit: impl FnMut(Element<'_>, &Bytes)) -> bool {
        let next = if self.order == Order::Ascending { self.unread.next() } else { self.unread.next_back() };
        let Some(page) = next.map(|next| self.pages.page(next)) else { return false };
        let elements = page.iter().filter(|element| element.is_live(self.now));
        let visit = |element| visit(element, &page.elements);
        match self.order {
            Order::Ascending => elements.for_each(visit),
            Order::Descending => elements.collect::<Vec<_>>().into_iter().rev().for_each(visit),
        }
        !self.unread.is_empty()
    }
}

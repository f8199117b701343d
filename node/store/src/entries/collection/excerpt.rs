//! Some elements of a collection as they were at one moment, for a reply that is written later.

use std::ops::Range;

use super::{Order, elements::Element, pages::PageTree};
use crate::clock::Millis;

/// It shares the pages of a large collection, so a million elements take no more time or memory than ten.
#[derive(Clone, Debug, Default)]
pub struct Excerpt {
    pages: PageTree,
    /// Numbers of pages.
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

    /// `length` fields are left.
    pub(super) fn without_expired(self, now: Millis, length: usize) -> Self {
        Self { now, length, ..self }
    }

    /// How many elements it has, with those that were read.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Bytes of its elements, as they are packed.
    pub fn size(&self) -> usize {
        self.pages.counts().size as usize
    }

    /// Visits the next elements, those of one page. Returns false once all are read.
    pub fn read_page(&mut self, visit: impl FnMut(Element<'_>)) -> bool {
        let next = if self.order == Order::Ascending { self.unread.next() } else { self.unread.next_back() };
        let Some(next) = next else { return false };
        let elements = self.pages.page(next).iter().filter(|element| element.is_live(self.now));
        match self.order {
            Order::Ascending => elements.for_each(visit),
            Order::Descending => elements.collect::<Vec<_>>().into_iter().rev().for_each(visit),
        }
        !self.unread.is_empty()
    }
}

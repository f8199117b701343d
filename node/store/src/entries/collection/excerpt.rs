//! Some elements of a collection as they were at one moment, for a reply that is written later.

use std::ops::Range;

use super::{
    Order,
    elements::Element,
    pages::{Found, PageTree},
};
use crate::clock::Millis;

/// It shares the pages of a large collection, so a million elements take no more time or memory than ten.
#[derive(Clone, Debug, Default)]
pub struct Excerpt {
    pub(super) pages: PageTree,
    /// What was not read yet.
    pub(super) places: Range<usize>,
    pub(super) order: Order,
    /// Fields of a hash that have expired by then are left out. 0 for other kinds.
    pub(super) now: Millis,
    pub(super) length: usize,
}

impl Excerpt {
    /// How many elements it has, with those that were read.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Bytes of the unread elements, as they are packed.
    pub fn size(&self) -> usize {
        let size_before = |place: usize| {
            if place == self.pages.len() {
                return self.pages.counts().size as usize;
            }
            let Found { page, before } = self.pages.with_place(place);
            let in_page = page.iter().take(place - before.elements as usize);
            before.size as usize + in_page.map(|element| element.size()).sum::<usize>()
        };
        size_before(self.places.end) - size_before(self.places.start)
    }

    /// Visits the next elements, those of one page. Returns false once all are read.
    pub fn read_page(&mut self, visit: impl FnMut(Element<'_>)) -> bool {
        if self.places.is_empty() {
            return false;
        }
        let next = if self.order == Order::Ascending { self.places.start } else { self.places.end - 1 };
        let Found { page, before } = self.pages.with_place(next);
        let first = before.elements as usize;
        let here = self.places.start.max(first)..self.places.end.min(first + page.length as usize);
        let elements =
            page.iter().skip(here.start - first).take(here.len()).filter(|element| element.is_live(self.now));
        if self.order == Order::Ascending {
            elements.for_each(visit);
            self.places.start = here.end;
        } else {
            elements.collect::<Vec<_>>().into_iter().rev().for_each(visit);
            self.places.end = here.start;
        }
        !self.places.is_empty()
    }
}

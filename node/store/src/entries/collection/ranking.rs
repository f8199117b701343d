//! The elements of a large collection by rank: pages of packed elements, sorted by rank and name.

use std::cmp::Ordering;

use super::{
    elements::{Element, spliced},
    pages::{Found, Page, PageTree},
};

#[derive(Clone, Debug, Default)]
pub(super) struct Ranking {
    pub(super) pages: PageTree,
}

/// Orders elements by rank, then by name.
pub(super) fn compare(a: &Element<'_>, b: &Element<'_>) -> Ordering {
    a.rank.cmp(&b.rank).then_with(|| a.name.cmp(b.name))
}

impl Ranking {
    /// The last page whose first element `is_before` accepts.
    fn search(&self, is_before: impl Fn(&Element<'_>) -> bool) -> Found<'_> {
        self.pages.search(|page| page.iter().next().is_none_or(|first| is_before(&first)))
    }

    /// The page where an element is or would be.
    pub(super) fn page_of(&self, element: &Element<'_>) -> Found<'_> {
        self.search(|first| compare(first, element).is_le())
    }

    /// Adds an element, or replaces the one with the same rank and name.
    pub(super) fn put(&mut self, element: Element<'_>) {
        let Found { page, before } = self.page_of(&element);
        let end = page.elements.len();
        let replaced = match page.iter().locate(|other| compare(other, &element).is_ge()) {
            Some((range, other)) if compare(&other, &element).is_eq() => range,
            Some((range, _)) => range.start..range.start,
            None => end..end,
        };
        let length = page.length + u32::from(replaced.is_empty());
        if let Some(all) = page.overflow(replaced.clone(), element) {
            return self.pages.split(before.pages, page.cut(&(0..).zip(all).collect::<Vec<_>>()));
        }
        let new = Page { first_hash: 0, length, elements: spliced(&page.elements, replaced, Some(element)) };
        self.pages.replace(before.pages, new);
    }

    /// Removes the element with this rank and name.
    pub(super) fn remove(&mut self, element: &Element<'_>) {
        let Found { page, before } = self.page_of(element);
        let Some((range, _)) = page.iter().locate(|other| compare(other, element).is_eq()) else { return };
        let new = Page { first_hash: 0, length: page.length - 1, elements: spliced(&page.elements, range, None) };
        self.pages.shrink(before.pages, new);
    }

    /// Counts the elements that `is_before` accepts. The accepted elements must form a prefix of the order.
    pub(super) fn count(&self, is_before: impl Fn(&Element<'_>) -> bool) -> usize {
        let Found { page, before } = self.search(&is_before);
        before.elements as usize + page.iter().take_while(is_before).count()
    }
}

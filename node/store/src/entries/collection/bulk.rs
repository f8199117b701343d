//! Builds the pages of a collection in bulk, for commands such as `RENAME` and `ZUNIONSTORE`. Sorting the elements is
//! several times faster than inserting each into its page.

use super::{
    elements::{Edit, Element, Elements, push},
    pages::{MAX_PAGE, Page, PageTree},
};

/// New pages are filled up to this size, which leaves space for a few more elements.
const FILLED_BYTES: usize = MAX_PAGE * 7 / 8;

/// Packed elements, ordered by a sort key.
pub(super) struct Sorted<'a> {
    packed: &'a [u8],
    /// Each element's sort key, and its offset in `packed`.
    index: Vec<(u64, usize)>,
}

impl<'a> Sorted<'a> {
    /// Returns the elements that remain after these edits. Edits with the same key and name refer to the same element.
    pub(super) fn new(packed: &'a [u8], key_of: impl Fn(&Element<'_>) -> u64) -> Self {
        let mut index = Vec::new();
        let mut edits = Elements::new(packed);
        let mut start = 0;
        while let Some((Edit::Put(element) | Edit::Remove(element), bytes)) = edits.next_with_bytes() {
            index.push((key_of(&element), start));
            start += bytes.len();
        }
        let mut sorted = Self { packed, index };
        sorted.sort();
        sorted.index.dedup_by(|a, b| a.0 == b.0 && name_at(packed, a.1) == name_at(packed, b.1));
        sorted
    }

    /// Keeps the elements that have a rank, sorted by rank.
    pub(super) fn by_rank(mut self) -> Self {
        self.index.retain_mut(|(key, start)| {
            let rank = element_at(self.packed, *start).and_then(|element| element.rank);
            *key = rank.unwrap_or_default();
            rank.is_some()
        });
        self.sort();
        self
    }

    /// Sorts by key and name. Of several edits of one element, the last comes first.
    fn sort(&mut self) {
        let name = |start| name_at(self.packed, start);
        self.index.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| name(a.1).cmp(name(b.1)).then(b.1.cmp(&a.1))));
    }

    /// Builds the pages of the index by name. Elements with the same hash stay in one page.
    pub(super) fn to_table(&self) -> PageTree {
        self.to_pages(|element| element, |last, next| last != next)
    }

    /// Builds the pages of the index by rank. `stored` selects the parts of an element that the pages keep.
    pub(super) fn to_ranking(&self, stored: impl Fn(Element<'a>) -> Element<'a>) -> PageTree {
        self.to_pages(stored, |_, _| true)
    }

    fn to_pages(&self, stored: impl Fn(Element<'a>) -> Element<'a>, may_split: impl Fn(u64, u64) -> bool) -> PageTree {
        let mut pages = Vec::new();
        let mut page = Page::default();
        let mut packed = Vec::new();
        let mut last = 0;
        for &(key, start) in &self.index {
            let Some(element) = element_at(self.packed, start).map(&stored) else { continue };
            if page.length > 0 && packed.len() + element.size() > FILLED_BYTES && may_split(last, key) {
                let elements = if packed.len() > MAX_PAGE { std::mem::take(&mut packed) } else { packed.clone() };
                pages.push(Page { elements: elements.into_boxed_slice().into(), ..page });
                page = Page { first_hash: key, ..Page::default() };
                packed.clear();
            }
            push(Edit::Put(element), &mut packed);
            page.length += 1;
            last = key;
        }
        pages.push(Page { elements: packed.into_boxed_slice().into(), ..page });
        PageTree::of_pages(pages)
    }
}

/// Returns `None` for a removal.
fn element_at(packed: &[u8], start: usize) -> Option<Element<'_>> {
    if let Edit::Put(element) = Elements::new(&packed[start..]).next_edit()? { Some(element) } else { None }
}

fn name_at(packed: &[u8], start: usize) -> &[u8] {
    Elements::new(&packed[start..]).next_edit().map_or(&[], |(Edit::Put(element) | Edit::Remove(element))| element.name)
}

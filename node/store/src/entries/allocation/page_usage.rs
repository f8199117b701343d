//! Finds the allocator's sparse pages, and moves blocks out of them.
//!
//! mimalloc keeps blocks of one size in a page, and reuses a page for another size only when the page is empty.
//! Its own query for a page's usage is not thread-safe, so usage is derived from addresses, in two passes over all
//! blocks:
//!
//! 1. Count the live bytes of each page. [`PageUsage::select_sparse_pages`] then chooses the emptiest pages.
//! 2. Reallocate every block that is in a chosen page. Ten pages that are 30 % full become three full pages.
//!
//! Entries change between the passes, and other data shares the pages, so the counts are estimates. A wrong count only
//! causes a useless move.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use hashbrown::HashMap;

use super::{allocated_size, page_size};

/// A page is sparse if it would be below this usage even with one more block, which its header may displace. What the
/// other pages waste must fit into the headroom, which is only 15 % of a large process.
const SPARSE_BELOW_PERCENT: u64 = 95;
/// Blocks of a size are moved only if that frees this many pages. The page that is being filled is always sparse.
const MIN_FREED_PAGES: u64 = 2;
/// Work of one step, in bytes copied. Visiting a block counts as [`VISIT_WORK`].
const STEP_WORK: u64 = 256 << 10;
const VISIT_WORK: u64 = 256;

/// The state of one round of defragmentation. Takes about 50 bytes for each page of 64 KiB or more.
#[derive(Debug, Default)]
pub struct PageUsage {
    pass: Pass,
    pages: HashMap<Page, Content>,
    /// The bytes of new pages that moved blocks may still take, before only [`Plan::Evacuate`] applies.
    spare_bytes: u64,
    step_work: u64,
    moved_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pass {
    #[default]
    Count,
    Move,
}

#[derive(Clone, Copy, Debug, Default)]
struct Content {
    live_bytes: u32,
    plan: Plan,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Plan {
    #[default]
    Keep,
    Evacuate,
    EvacuateIntoGaps,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Page {
    /// The address, divided by the page's size.
    number: u64,
    block_size: u32,
    size: u32,
}

impl Page {
    /// Returns none for a block that has no neighbours to share a page with.
    fn of(address: usize, bytes: usize) -> Option<Self> {
        let block_size = allocated_size(bytes);
        let size = page_size(block_size).filter(|_| bytes > 0)?;
        Some(Self { number: address as u64 / size, block_size: block_size as u32, size: size as u32 })
    }
}

impl PageUsage {
    /// Ends the first pass, and chooses the emptiest pages. Returns how many bytes all sparse pages waste.
    ///
    /// Pages with about `max_bytes` of live blocks are evacuated in any case, and further ones as long as their blocks
    /// land in the gaps of other pages. The process may grow by 3/2 of `max_bytes` until the second pass ends.
    pub fn select_sparse_pages(&mut self, max_bytes: u64) -> u64 {
        let percent = |(page, live): &(Page, u64)| (live + u64::from(page.block_size)) * 100 / u64::from(page.size);
        let mut sparse: Vec<_> = self.pages.iter().map(|(page, it)| (*page, u64::from(it.live_bytes))).collect();
        sparse.retain(|page| percent(page) < SPARSE_BELOW_PERCENT);
        let mut waste_by_block_size = BTreeMap::<u32, u64>::new();
        for (page, live) in &sparse {
            *waste_by_block_size.entry(page.block_size).or_default() += u64::from(page.size) - live;
        }
        sparse.retain(|(page, _)| waste_by_block_size[&page.block_size] >= MIN_FREED_PAGES * u64::from(page.size));
        sparse.sort_by_key(|page| (percent(page), page.0.number));
        let waste = sparse.iter().map(|(page, live)| u64::from(page.size) - live).sum();
        let (mut selected, mut freed) = (0, 0);
        for (page, live) in sparse {
            // Freeing all the waste would take every gap, and the allocator doesn't offer those of nearly full pages.
            if selected >= max_bytes && freed >= waste / 4 * 3 {
                break;
            }
            let plan = if selected < max_bytes { Plan::Evacuate } else { Plan::EvacuateIntoGaps };
            selected += live;
            freed += u64::from(page.size);
            self.pages.entry(page).or_default().plan = plan;
        }
        self.spare_bytes = max_bytes / 2;
        self.pass = Pass::Move;
        waste
    }

    /// Whether the first pass is over.
    pub fn is_moving(&self) -> bool {
        self.pass == Pass::Move
    }

    /// Bytes that were reallocated in this round.
    pub fn moved_bytes(&self) -> u64 {
        self.moved_bytes
    }

    pub(crate) fn begin_step(&mut self) {
        self.step_work = 0;
    }

    pub(crate) fn is_step_over(&self) -> bool {
        self.step_work >= STEP_WORK
    }

    /// Counts a block, or moves it if its page was chosen. `reallocate` returns the new address.
    pub(crate) fn visit(&mut self, address: usize, bytes: usize, reallocate: impl FnOnce() -> usize) {
        self.step_work += VISIT_WORK;
        let Some(page) = Page::of(address, bytes) else { return };
        match self.pass {
            Pass::Count => self.pages.entry(page).or_default().live_bytes += page.block_size,
            Pass::Move if self.is_evacuated(page) => {
                // The allocator is filling the target page, so the blocks in that page can stay.
                if let Some(target) = Page::of(reallocate(), bytes)
                    && self.pages.insert(target, Content::default()).is_none()
                {
                    self.spare_bytes = self.spare_bytes.saturating_sub(target.size.into());
                }
                self.step_work += u64::from(page.block_size);
                self.moved_bytes += u64::from(page.block_size);
            }
            Pass::Move => {}
        }
    }

    fn is_evacuated(&self, page: Page) -> bool {
        let plan = self.pages.get(&page).map_or(Plan::Keep, |content| content.plan);
        plan == Plan::Evacuate || plan == Plan::EvacuateIntoGaps && self.spare_bytes > 0
    }

    pub(crate) fn visit_bytes(&mut self, bytes: &mut Bytes) {
        self.visit(bytes.as_ptr().addr(), bytes.len(), || {
            // Copying a value that a reply or the log shares would free nothing.
            if bytes.is_unique() {
                *bytes = Bytes::copy_from_slice(bytes);
            }
            bytes.as_ptr().addr()
        });
    }

    pub(crate) fn visit_vec<T>(&mut self, items: &mut Vec<T>) {
        self.visit(items.as_ptr().addr(), items.capacity() * size_of::<T>(), || {
            let mut moved = Vec::with_capacity(items.capacity());
            moved.append(items);
            *items = moved;
            items.as_ptr().addr()
        });
    }

    pub(crate) fn visit_arc<T: Clone>(&mut self, shared: &mut Arc<T>) {
        const COUNTERS: usize = 2 * size_of::<usize>();
        self.visit(Arc::as_ptr(shared).addr(), COUNTERS + size_of::<T>(), || {
            if Arc::strong_count(shared) == 1 {
                *shared = Arc::new(T::clone(shared));
            }
            Arc::as_ptr(shared).addr()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl PageUsage {
        /// Returns a second pass that moves the blocks of all counted pages.
        pub(crate) fn select_all(mut self) -> Self {
            self.pages.values_mut().for_each(|content| content.plan = Plan::Evacuate);
            Self { pass: Pass::Move, ..self }
        }
    }

    const PAGE: usize = 64 << 10;
    const BLOCK: usize = 1 << 10;

    /// Visits pages with these numbers of blocks. Returns how many blocks of each page were moved to `target`.
    fn visit<const PAGES: usize>(usage: &mut PageUsage, blocks: [usize; PAGES], target: usize) -> [usize; PAGES] {
        let mut moved = [0; PAGES];
        for (page, count) in blocks.into_iter().enumerate() {
            for block in 0..count {
                usage.visit(page * PAGE + block * BLOCK, BLOCK, || {
                    moved[page] += 1;
                    target * PAGE
                });
            }
        }
        moved
    }

    #[test]
    fn the_emptiest_pages_are_evacuated_up_to_the_limit() {
        let blocks = [64, 2, 40, 10, 60, 20];
        for (case, max_blocks, target, expected) in [
            ("all sparse pages", 1000, 99, [0, 2, 40, 10, 0, 20]),
            ("the limit", 12, 99, [0, 2, 0, 10, 0, 0]),
            ("a page that is being filled", 1000, 5, [0, 2, 40, 10, 0, 0]),
        ] {
            let mut usage = PageUsage::default();
            assert_eq!(visit(&mut usage, blocks, target), [0; 6]);
            assert_eq!(usage.select_sparse_pages(max_blocks << 10), (4 * 64 - 72) << 10);
            assert_eq!(visit(&mut usage, blocks, target), expected, "{case}");
        }
    }

    #[test]
    fn further_pages_are_evacuated_only_while_that_takes_no_new_ones() {
        let blocks = [2, 10, 20, 30, 40, 40];
        for (target, expected) in [(5, [2, 10, 20, 0, 0, 0]), (99, [2, 0, 0, 0, 0, 0])] {
            let mut usage = PageUsage::default();
            visit(&mut usage, blocks, target);
            usage.select_sparse_pages(2 << 10);
            assert_eq!(visit(&mut usage, blocks, target), expected);
        }
    }

    #[test]
    fn pages_that_have_lost_a_tenth_are_sparse_and_full_pages_of_large_blocks_are_not() {
        for (block, blocks, waste) in [(BLOCK, 58, 100 * 6 * BLOCK), (8 * BLOCK, 7, 0)] {
            let mut usage = PageUsage::default();
            for page in 0..100 {
                (0..blocks).for_each(|number| usage.visit(page * PAGE + number * block, block, || unreachable!()));
            }
            assert_eq!(usage.select_sparse_pages(u64::MAX), waste as u64);
        }
    }

    #[test]
    fn the_last_page_of_a_size_is_no_waste() {
        let mut usage = PageUsage::default();
        visit(&mut usage, [64, 64, 3], 99);
        assert_eq!(usage.select_sparse_pages(u64::MAX), 0);
    }
}

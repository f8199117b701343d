//! A small cache of freed blocks in front of mimalloc, for the threads that serve connections.
//!
//! mimalloc reuses a freed block only after the other free blocks of its page, so a buffer that lives for one command
//! is rarely in the CPU's cache. This cache returns the block that was freed last, like the `tcache` of glibc and
//! jemalloc. Other threads bypass it, so defragmentation still gets its blocks from full pages.
//!
//! The blocks that pass between the cache and mimalloc are counted for the node's [`Room`].

#![allow(unsafe_code)] // a global allocator can't be written without it

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ptr,
    sync::{Arc, OnceLock},
};

use libmimalloc_sys::{mi_free, mi_malloc, mi_zalloc};
use mimalloc::MiMalloc;
use mizuya_limits::{LARGE_BLOCK, Room, count_allocation};
use nix::libc::{MADV_DONTNEED, madvise};

/// All sizes are multiples of this. `mi_malloc` aligns such blocks to it, as any `malloc` does. Asking for that
/// alignment would make mimalloc add padding, and take a block of the next size.
const UNIT: usize = 16;
const MAX_BLOCK: usize = 64 << 10;
/// The classes up to [`MAX_BLOCK`].
const CLASSES: usize = 44;
/// The bytes that a thread keeps in each class, so less than 3 MiB in all.
const CLASS_BYTES: usize = 64 << 10;
/// A block of this size goes back to the kernel when it is freed, as with jemalloc's `oversize_threshold`. mimalloc
/// would keep it for a second, in which a few dead copies of a long value can fill the headroom.
const OVERSIZE: usize = 8 << 20;
/// The same while the room is full. A script that builds a string leaves blocks of many sizes, ten times its length.
const OVERSIZE_WITHOUT_ROOM: usize = 256 << 10;
/// A multiple of every page size.
const PAGE: usize = 64 << 10;
/// A thread reports its allocations in steps of this size, because all threads share the count.
const COUNT_STEP: usize = 64 << 10;

/// The free blocks of one size. Each begins with the address of the next.
struct FreeList {
    first: Cell<*mut u8>,
    /// The bytes that may still be added.
    room: Cell<usize>,
}

static ROOM: OnceLock<Arc<Room>> = OnceLock::new();

thread_local! {
    static FREE: [FreeList; CLASSES] =
        const { [const { FreeList { first: Cell::new(ptr::null_mut()), room: Cell::new(0) } }; CLASSES] };
    static UNCOUNTED: Cell<isize> = const { Cell::new(0) };
}

/// Counts bytes that mimalloc has handed out, or has got back if negative.
#[inline]
fn count(bytes: isize) {
    let uncounted = UNCOUNTED.get() + bytes;
    if uncounted.unsigned_abs() < COUNT_STEP {
        UNCOUNTED.set(uncounted);
    } else {
        UNCOUNTED.set(0);
        count_allocation(uncounted);
    }
}

/// One of mimalloc's sizes: multiples of 16 up to 128, and then four for each doubling.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Class {
    index: usize,
    size: usize,
}

impl Class {
    /// Returns `None` for a block that is never cached.
    #[inline]
    fn of(size: usize, align: usize) -> Option<Self> {
        let units = size.wrapping_sub(1) / UNIT;
        let shift = (units | 4).ilog2() as usize - 2;
        (units < MAX_BLOCK / UNIT && align <= UNIT)
            .then(|| Self { index: 4 * shift + (units >> shift), size: (((units >> shift) + 1) << shift) * UNIT })
    }

    #[inline]
    fn pop(self) -> Option<*mut u8> {
        FREE.with(|lists| {
            let FreeList { first, room } = &lists[self.index];
            let block = Some(first.get()).filter(|block| !block.is_null())?;
            // SAFETY: the list owns its blocks, and `dealloc` has written an address to each.
            first.set(unsafe { block.cast::<*mut u8>().read_unaligned() });
            room.set(room.get() + self.size);
            Some(block)
        })
    }
}

/// Gives the calling thread a cache, whose blocks are lost if the thread ends before the process.
pub(crate) fn enable() {
    FREE.with(|lists| lists.iter().for_each(|list| list.room.set(CLASS_BYTES)));
}

/// Names the room of the process's only node.
pub(crate) fn follow(room: &Arc<Room>) {
    ROOM.get_or_init(|| room.clone());
}

/// Whether a block goes back to the kernel when it is freed.
#[inline]
fn is_oversize(size: usize) -> bool {
    size >= OVERSIZE_WITHOUT_ROOM && (size >= OVERSIZE || ROOM.get().is_some_and(|room| room.is_full()))
}

/// Returns the calling thread's cached blocks to mimalloc.
pub(crate) fn release() {
    let mut size = 0;
    while let Some(class) = Class::of(size + 1, UNIT) {
        while let Some(block) = class.pop() {
            // SAFETY: the list has owned the block.
            unsafe { free(block, class.size) };
        }
        size = class.size;
    }
}

/// Frees a block of mimalloc that has `size` bytes. The caller must own the block.
#[inline]
unsafe fn free(block: *mut u8, size: usize) {
    // SAFETY: the caller owns the block.
    unsafe {
        if is_oversize(size) {
            return_pages(block, size);
        }
        mi_free(block.cast());
    }
    count(-size.cast_signed());
}

/// Gives the whole pages among these bytes back to the kernel. The caller must own the bytes, and loses their content.
unsafe fn return_pages(start: *mut u8, size: usize) {
    let skipped = start.align_offset(PAGE).min(size);
    // SAFETY: the pages lie within the bytes. If the kernel refuses, mimalloc returns them later.
    unsafe { madvise(start.add(skipped).cast(), (size - skipped) / PAGE * PAGE, MADV_DONTNEED) };
}

/// Copies bytes to another block, and returns the pages of a long source as it goes, so that they never take twice
/// their size. The caller must own both blocks.
unsafe fn move_bytes(from: *mut u8, to: *mut u8, size: usize) {
    // SAFETY: each step lies within both blocks, which don't overlap.
    unsafe {
        for at in (0..size).step_by(LARGE_BLOCK) {
            let step = LARGE_BLOCK.min(size - at);
            ptr::copy_nonoverlapping(from.add(at), to.add(at), step);
            if size >= OVERSIZE {
                return_pages(from.add(at), step);
            }
        }
    }
}

/// The global allocator of the node's program.
pub struct CachingAllocator;

// SAFETY: a block that has a class is always allocated with the size of that class, so it fits any request of the
// class. A cached block belongs to one list of one thread. Nothing here allocates or unwinds.
unsafe impl GlobalAlloc for CachingAllocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let class = Class::of(layout.size(), layout.align());
        class.and_then(Class::pop).unwrap_or_else(|| {
            count(class.map_or(layout.size(), |class| class.size).cast_signed());
            // SAFETY: the caller guarantees the layout.
            unsafe { class.map_or_else(|| MiMalloc.alloc(layout), |class| mi_malloc(class.size).cast()) }
        })
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let class = Class::of(layout.size(), layout.align());
        count(class.map_or(layout.size(), |class| class.size).cast_signed());
        // SAFETY: the caller guarantees the layout.
        unsafe { class.map_or_else(|| MiMalloc.alloc_zeroed(layout), |class| mi_zalloc(class.size).cast()) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        let class = Class::of(layout.size(), layout.align());
        FREE.with(|lists| match class.map(|class| (&lists[class.index], class.size)) {
            Some((FreeList { first, room }, size)) if size <= room.get() => {
                room.set(room.get() - size);
                // SAFETY: the caller has given the block up, and it has at least `UNIT` bytes.
                unsafe { block.cast::<*mut u8>().write_unaligned(first.replace(block)) };
            }
            // SAFETY: every block comes from mimalloc.
            _ => unsafe { free(block, class.map_or(layout.size(), |class| class.size)) },
        });
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees the block's layout, and that the new one is valid.
        unsafe {
            match [layout.size(), size].map(|size| Class::of(size, layout.align())) {
                [None, None] if !is_oversize(layout.size()) => {
                    count(size.cast_signed() - layout.size().cast_signed());
                    MiMalloc.realloc(block, layout, size)
                }
                [Some(old), Some(new)] if old == new => block,
                _ => {
                    let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                    if !moved.is_null() {
                        move_bytes(block, moved, size.min(layout.size()));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{slice, thread};

    use super::*;

    fn layout(size: usize) -> Layout {
        Layout::from_size_align(size, 8).unwrap()
    }

    #[test]
    fn an_oversize_block_keeps_its_bytes_when_it_grows() {
        let bytes: Vec<u8> = (0..OVERSIZE + 12_345).map(|at| (at % 251) as u8).collect();
        // SAFETY: the block is used within its size, and freed with its last layout.
        unsafe {
            let block = CachingAllocator.alloc(layout(bytes.len()));
            ptr::copy_nonoverlapping(bytes.as_ptr(), block, bytes.len());
            let grown = CachingAllocator.realloc(block, layout(bytes.len()), 2 * OVERSIZE);
            assert!(slice::from_raw_parts(grown, bytes.len()) == bytes);
            CachingAllocator.dealloc(grown, layout(2 * OVERSIZE));
        }
    }

    #[test]
    fn each_size_has_the_smallest_class_that_fits() {
        let mut last = Class { index: 0, size: UNIT };
        for size in 1..=MAX_BLOCK {
            let class = Class::of(size, 1).unwrap();
            assert!(if size <= last.size {
                class == last
            } else {
                class.index == last.index + 1 && class.size >= size
            });
            last = class;
        }
        assert!(last == Class { index: CLASSES - 1, size: MAX_BLOCK });
        assert!(Class::of(MAX_BLOCK + 1, 1).is_none() && Class::of(64, 2 * UNIT).is_none());
    }

    /// The store charges entries by their class, and defragmentation derives their pages from it.
    #[test]
    fn a_block_is_aligned_and_no_larger_than_its_class() {
        for size in (UNIT..=MAX_BLOCK).step_by(UNIT) {
            let layout = Layout::from_size_align(size, UNIT).unwrap();
            unsafe {
                for block in [CachingAllocator.alloc(layout), CachingAllocator.alloc_zeroed(layout)] {
                    assert_eq!(libmimalloc_sys::mi_usable_size(block.cast()), Class::of(size, UNIT).unwrap().size);
                    assert!(block.addr().is_multiple_of(UNIT));
                    CachingAllocator.dealloc(block, layout);
                }
            }
        }
    }

    #[test]
    fn the_last_freed_block_is_reused_and_a_class_keeps_a_limited_number() {
        const SIZE: usize = CLASS_BYTES / 2;
        let test = || unsafe {
            let class = Class::of(SIZE, 1).unwrap();
            CachingAllocator.dealloc(CachingAllocator.alloc(layout(SIZE)), layout(SIZE));
            assert_eq!(class.pop(), None);
            enable();
            let blocks = [(); 3].map(|()| CachingAllocator.alloc(layout(SIZE)));
            for block in blocks {
                CachingAllocator.dealloc(block, layout(SIZE));
            }
            assert_eq!(CachingAllocator.alloc(layout(SIZE - 100)), blocks[1]);
            CachingAllocator.dealloc(blocks[1], layout(SIZE - 100));
            release();
            assert_eq!(class.pop(), None);
        };
        thread::spawn(test).join().unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn an_oversize_block_leaves_the_process_when_it_is_freed() {
        let resident_pages = |start: *mut u8| {
            let mut pages = [0; PAGE / 4096];
            assert_eq!(unsafe { nix::libc::mincore(start.cast(), PAGE, pages.as_mut_ptr()) }, 0);
            pages.iter().filter(|page| *page & 1 == 1).count()
        };
        unsafe {
            let block = CachingAllocator.alloc_zeroed(layout(OVERSIZE));
            block.write_bytes(1, OVERSIZE);
            let middle = block.add(block.align_offset(PAGE) + OVERSIZE / 2);
            assert!(resident_pages(middle) > 0);
            CachingAllocator.dealloc(block, layout(OVERSIZE));
            assert_eq!(resident_pages(middle), 0);
        }
    }

    #[test]
    fn a_block_keeps_its_bytes_while_it_grows_and_shrinks() {
        let test = || unsafe {
            enable();
            let mut size = 3;
            let mut block = CachingAllocator.alloc_zeroed(layout(size));
            assert_eq!(slice::from_raw_parts(block, size), [0; 3]);
            for (next, byte) in
                [9, 100, 5000, MAX_BLOCK, 3 * MAX_BLOCK, OVERSIZE, 2 * MAX_BLOCK, 700, 1].into_iter().zip(1..)
            {
                block.write_bytes(byte, size);
                block = CachingAllocator.realloc(block, layout(size), next);
                assert!(slice::from_raw_parts(block, size.min(next)).iter().all(|kept| *kept == byte));
                size = next;
            }
            CachingAllocator.dealloc(block, layout(size));
            release();
        };
        thread::spawn(test).join().unwrap();
    }
}

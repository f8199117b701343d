//! Tunes the allocator (mimalloc) to return free memory on demand, and to spend no time on that otherwise.

use libmimalloc_sys::{mi_collect, mi_option_arena_purge_min_size, mi_option_generic_collect, mi_option_set_default};

/// Sets the options that the environment doesn't set, as with `MIMALLOC_GENERIC_COLLECT`. Call this first thing in the
/// process.
#[allow(unsafe_code)] // as for `return_free_memory`
pub(crate) fn tune() {
    // SAFETY: both calls only write one word of the allocator's options.
    unsafe {
        // Scan all pages as rarely as possible: with a gigabyte of entries, one scan delays a command by several
        // milliseconds. Memory is still returned without them.
        mi_option_set_default(mi_option_generic_collect, 1_000_000);
        // In KiB. By default only whole huge pages are returned, and few are free after an eviction.
        mi_option_set_default(mi_option_arena_purge_min_size, 64);
    }
}

/// Returns free memory to the kernel: this thread's, including blocks that other threads freed, and all pages that the
/// allocator would purge after a delay. May take some milliseconds.
#[allow(unsafe_code)] // the allocator's own crate offers this as an `extern` function only
pub(super) fn return_free_memory() {
    crate::thread_cache::release();
    // SAFETY: any thread may call this at any time; memory in use is not touched.
    unsafe { mi_collect(true) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code)]
    fn the_allocator_takes_the_options() {
        tune();
        let get = |option| unsafe { libmimalloc_sys::mi_option_get(option) };
        assert_eq!([mi_option_generic_collect, mi_option_arena_purge_min_size].map(get), [1_000_000, 64]);
    }

    #[test]
    #[allow(unsafe_code)]
    fn returning_free_memory_keeps_blocks_in_use() {
        const BYTES: usize = 1 << 20;
        // SAFETY: the block has `BYTES` bytes, is written before it is read, and is freed last.
        unsafe {
            let block = libmimalloc_sys::mi_malloc(BYTES).cast::<u8>();
            assert!(!block.is_null());
            block.write_bytes(7, BYTES);
            libmimalloc_sys::mi_free(libmimalloc_sys::mi_malloc(BYTES));
            return_free_memory();
            assert!(std::slice::from_raw_parts(block, BYTES).iter().all(|byte| *byte == 7));
            libmimalloc_sys::mi_free(block.cast());
        }
    }
}

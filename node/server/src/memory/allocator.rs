//! Tunes the allocator (mimalloc) to return free memory on demand, and to spend no time on that otherwise.

/// The index, default and maximum of mimalloc's option `generic_collect`, which its crate does not export. A thread
/// scans all of its pages after this many slow-path allocations.
const GENERIC_COLLECT: (libmimalloc_sys::mi_option_t, i64, i64) = (34, 10_000, 1_000_000);

/// Makes mimalloc's full page scans as rare as possible: with a gigabyte of entries, one scan delays a command by
/// several milliseconds. Memory is still returned without them. The environment variable `MIMALLOC_GENERIC_COLLECT`
/// takes precedence. Call this first thing in the process.
#[allow(unsafe_code)] // as for `return_free_memory`
pub(crate) fn scan_pages_rarely() {
    let (option, default, rarely) = GENERIC_COLLECT;
    // SAFETY: both calls only read and write one word of the allocator's options.
    unsafe {
        if libmimalloc_sys::mi_option_get(option) == default {
            libmimalloc_sys::mi_option_set(option, rarely);
        }
    }
}

/// Returns free memory to the kernel: this thread's, including blocks that other threads freed, and all pages that the
/// allocator would purge after a delay. May take some milliseconds.
#[allow(unsafe_code)] // the allocator's own crate offers this as an `extern` function only
pub(super) fn return_free_memory() {
    crate::thread_cache::release();
    // SAFETY: any thread may call this at any time; memory in use is not touched.
    unsafe { libmimalloc_sys::mi_collect(true) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(unsafe_code)]
    fn the_allocator_has_the_option_under_this_number() {
        let (option, default, rarely) = GENERIC_COLLECT;
        let get = || unsafe { libmimalloc_sys::mi_option_get(option) };
        assert_eq!(get(), default);
        scan_pages_rarely();
        assert_eq!(get(), rarely);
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

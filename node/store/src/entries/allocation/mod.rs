//! Computes the real size of allocations.

pub(super) mod page_usage;

/// The bytes that mimalloc uses for an allocation. Its sizes are multiples of 16 up to 64 bytes, then four for each
/// doubling. Above 80 KiB, where a block has its own page, those are an estimate, and so are the multiples of 64 KiB
/// from 16 MiB on.
pub(super) fn allocated_size(size: usize) -> u64 {
    let unit = match size {
        0..=64 => 16,
        65..=0x0100_0000 => 1 << ((size - 1).ilog2() - 2),
        _ => 64 << 10,
    };
    size.max(1).next_multiple_of(unit) as u64
}

/// Returns the size of the pages in which mimalloc keeps blocks of this size, or `None` if each block has its own page.
pub(super) fn page_size(block_size: u64) -> Option<u64> {
    const PAGES_BY_LARGEST_BLOCK: [(u64, u64); 2] = [(10 << 10, 64 << 10), (80 << 10, 512 << 10)];
    PAGES_BY_LARGEST_BLOCK.into_iter().find(|(largest, _)| block_size <= *largest).map(|(_, page)| page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_sizes_are_those_of_mimalloc() {
        let sizes = [1, 17, 64, 65, 128, 129, 192, 1000, 4096, 4097].map(allocated_size);
        assert_eq!(sizes, [16, 32, 64, 80, 128, 160, 192, 1024, 4096, 5120]);
    }
}

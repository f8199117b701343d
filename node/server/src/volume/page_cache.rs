//! Keeps snapshots out of the page cache, which counts toward the container's memory although the node reads a snapshot
//! only at its start.

use std::fs::File;

/// Asks the kernel to drop a file's pages. Pages that are not synced yet stay.
#[cfg(target_os = "linux")]
pub(super) fn drop_pages(file: &File) {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

    // It is only advice, and the kernel reclaims the pages under pressure anyway.
    let _ = posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
}

#[cfg(not(target_os = "linux"))]
pub(super) fn drop_pages(_: &File) {}

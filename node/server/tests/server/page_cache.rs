//! A snapshot doesn't stay in the page cache, which counts toward a container's memory.

use std::{
    fs::{self, File},
    os::fd::AsRawFd,
    path::Path,
    ptr,
};

use mizuya_settings::{Mode, Settings};
use mizuya_testkit::Cluster;
use nix::libc;

/// Counts a file's pages in the page cache, without loading any.
#[allow(unsafe_code)] // nix doesn't wrap `mincore`
fn cached_pages(path: &Path) -> usize {
    let file = File::open(path).unwrap();
    let length = file.metadata().unwrap().len() as usize;
    let mut pages = vec![0_u8; length.div_ceil(4096)];
    // SAFETY: The mapping is never accessed, and `mincore` writes one byte for each page, which has at least 4 KiB.
    unsafe {
        let mapping = libc::mmap(ptr::null_mut(), length, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), 0);
        assert_ne!(mapping, libc::MAP_FAILED);
        assert_eq!(libc::mincore(mapping, length, pages.as_mut_ptr()), 0);
        libc::munmap(mapping, length);
    }
    pages.iter().filter(|page| *page & 1 == 1).count()
}

#[test]
fn a_snapshot_leaves_the_page_cache_when_it_is_written_and_when_it_is_loaded() {
    // `/tmp` may be a tmpfs, whose pages can't be dropped.
    let volume = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let snapshot = volume.path().join("partitions.snapshot");
    let data_dir = Some(volume.path().to_string_lossy().into_owned());
    let with_volume = move |settings| Settings { mode: Mode::Single, data_dir: data_dir.clone(), ..settings };
    let mut cluster = Cluster::new(1).with(with_volume).started();
    crate::memory_limit::write(&mut cluster.client(1), &["SET", "page"], 0..4000, 1000);
    cluster.stop(1);
    let when_written = cached_pages(&snapshot);
    fs::read(&snapshot).unwrap();
    let all = cached_pages(&snapshot);
    assert!(when_written < all / 10, "{when_written} of {all} pages are cached");

    let cluster = cluster.started();
    cluster.client(1).expect(&[("DBSIZE", ":4000")]);
    let when_loaded = cached_pages(&snapshot);
    assert!(when_loaded < all / 10, "{when_loaded} of {all} pages are cached");
}

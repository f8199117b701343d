//! Lets tests cause bugs in a real process. Builds without debug assertions, such as releases, have none of this code.
//!
//! A test names a folder in `MIZUYA_TEST_FAULTS`. A file in it triggers the fault of the same name once.

/// Whether the caller must fail now.
#[cfg(debug_assertions)]
pub(crate) fn is_injected(fault: &str) -> bool {
    use std::{env, fs, path::PathBuf, sync::LazyLock};

    static FOLDER: LazyLock<Option<PathBuf>> = LazyLock::new(|| env::var_os("MIZUYA_TEST_FAULTS").map(PathBuf::from));
    FOLDER.as_ref().is_some_and(|folder| fs::remove_file(folder.join(fault)).is_ok())
}

#[cfg(not(debug_assertions))]
pub(crate) const fn is_injected(_fault: &str) -> bool {
    false
}

pub(crate) fn panic_if_injected(fault: &str) {
    assert!(!is_injected(fault), "injected fault: {fault}");
}

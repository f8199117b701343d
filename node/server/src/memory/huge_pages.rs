//! Disables transparent huge pages while they do more harm than good.
//!
//! They speed up lookups. But the first access to a huge page blocks while the kernel zeroes it, for milliseconds if a
//! virtual machine must get the memory from its host. So new copies are built in small pages.
//!
//! The freed parts of a huge page also stay charged to a container, where the process can't see them, and the kernel
//! may kill it rather than reclaim them. So a process with a memory limit gets none.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

#[cfg(target_os = "linux")]
use nix::sys::prctl::set_thp_disable;

/// Only Linux has transparent huge pages.
#[cfg(not(target_os = "linux"))]
fn set_thp_disable(_: bool) -> nix::Result<()> {
    Err(nix::Error::ENOTSUP)
}

/// A process begins with huge pages, unless its parent has disabled them.
static ARE_ALLOWED: AtomicBool = AtomicBool::new(true);

/// Sets whether new memory of this process may be in huge pages.
pub(crate) fn allow(allowed: bool) {
    if ARE_ALLOWED.swap(allowed, Relaxed) != allowed
        && let Err(error) = set_thp_disable(!allowed)
    {
        tracing::debug!(%error, allowed, "cannot change whether the process uses huge pages");
    }
}

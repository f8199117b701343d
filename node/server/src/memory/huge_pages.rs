//! Disables transparent huge pages while they do more harm than good.
//!
//! They speed up lookups. But the first access to a huge page blocks while the kernel zeroes it, for milliseconds if a
//! virtual machine must get the memory from its host. So new copies are built in small pages.
//!
//! A huge page also counts as 2 MiB for the container even if only a few bytes are used. So only a process that is
//! small beside its limit gets them.

#[cfg(target_os = "linux")]
use nix::sys::prctl::set_thp_disable;

/// Only Linux has transparent huge pages.
#[cfg(not(target_os = "linux"))]
fn set_thp_disable(_: bool) -> nix::Result<()> {
    Err(nix::Error::ENOTSUP)
}

/// Whether this process gets huge pages.
#[derive(Default)]
pub(super) struct HugePages {
    are_disabled: bool,
}

impl HugePages {
    pub(super) fn allow(&mut self, allowed: bool) {
        if std::mem::replace(&mut self.are_disabled, !allowed) == allowed
            && let Err(error) = set_thp_disable(!allowed)
        {
            tracing::debug!(%error, allowed, "cannot change whether the process uses huge pages");
        }
    }
}

//! Faults and limits that need root. Without root, they panic.
//!
//! A test that uses them is marked `#[ignore = "needs root"]`, in a module named `as_root`. `make test-e2e` runs it.

mod cgroup;
mod names;
mod split;
#[cfg(target_os = "linux")]
mod volume;

#[cfg(target_os = "linux")]
pub use self::volume::{Access, Volume};
pub use self::{cgroup::Cgroup, split::Split};
pub(crate) use self::{names::NameService, split::mark_packets};

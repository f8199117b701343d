//! Keeps the process under its memory limit.
//!
//! Entries have a budget, but connections, buffers and fragmentation use memory too. The [`watch`] compares the
//! resident memory with the [`limit`]. Near the limit, the [`allocator`] returns free pages, the entries' budget
//! shrinks, and the [`read_throttle`] slows heavy writers. [`defrag`] reduces fragmentation. Client buffers have their
//! own accounts in [`mizuya_session::memory`].

pub mod allocator;
mod defrag;
pub(crate) mod huge_pages;
pub mod limit;
pub mod read_throttle;
pub(crate) mod watch;

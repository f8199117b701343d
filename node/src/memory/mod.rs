//! Keeps the process under its memory limit.
//!
//! Entries have a budget, but connections, buffers and gaps in the allocator's pages take memory too. The [`watch`] compares
//! what the process holds with its [`limit`]. When it comes near, the [`allocator`] returns free pages, the budget of the
//! entries shrinks, and the [`read_throttle`] slows clients that send much. [`defrag`] closes the gaps.
//! What connections hold for their clients has an account
//! of its own, the [`client_memory`].

pub mod allocator;
pub mod client_memory;
mod defrag;
mod huge_pages;
pub mod limit;
pub mod read_throttle;
pub(crate) mod watch;

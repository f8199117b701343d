//! The ways in which a node limits work that it can't predict: the [`Room`] for all bytes together, a [`Pool`] for
//! those of one kind, and an [`AdaptiveTimeout`] for time. The sizes of the pools are in `mizuya_settings::memory`.

mod adaptive_timeout;
mod pool;
mod room;

pub use adaptive_timeout::AdaptiveTimeout;
pub use pool::{Overdraft, Pool, Reservation};
pub use room::{Allocated, Allowance, Claim, Claimed, LARGE_BLOCK, Room, count_allocation};

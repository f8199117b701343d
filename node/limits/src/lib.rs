//! The two ways in which a node limits work that it can't predict: a [`Pool`] for bytes, and an [`AdaptiveTimeout`] for
//! time. The sizes of the pools are in `mizuya_settings::memory`.

mod adaptive_timeout;
mod pool;

pub use adaptive_timeout::AdaptiveTimeout;
pub use pool::{Overdraft, Pool, Reservation};

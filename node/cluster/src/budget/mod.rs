//! The memory budget for entries, and the choice of entries to evict.

pub(crate) mod account;
pub mod headroom;
pub(crate) mod load_plan;
pub mod lottery;
pub(crate) mod pinned_room;
pub(crate) mod plan;
pub mod short_lived;
mod write_pace;

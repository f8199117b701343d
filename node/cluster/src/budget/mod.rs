//! How much memory entries may take.

pub(crate) mod account;
pub mod headroom;
pub(crate) mod load_plan;
pub mod lottery;
pub(crate) mod plan;

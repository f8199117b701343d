//! A node's reports about itself and its cluster: its [`status`], the [`problems`] that need a person's attention, and
//! the miss-ratio curve for [`sizing`].

pub(crate) mod problems;
pub(crate) mod sizing;
pub mod status;

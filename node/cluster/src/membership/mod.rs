//! Members, and the failure detector that finds out which of them are alive.

pub mod failure_detector;
pub mod member;

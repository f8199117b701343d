//! The add-ons that are applied once the cluster runs: DNS and storage.

pub(crate) mod dns;
pub(crate) mod storage;

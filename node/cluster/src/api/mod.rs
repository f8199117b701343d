//! The methods of [`Node`](crate::Node), grouped by purpose. Each view is only a reference to the node.
//!
//! `sending` fills the frames of a peer's stream, and `receiving` applies the changes and confirmations in them.

mod admin;
mod memory;
mod peers;
mod receiving;
mod reports;
mod requests;
mod sending;
mod subscriptions;
mod volume;

pub use self::{
    admin::AdminApi, memory::MemoryApi, peers::PeersApi, reports::ReportsApi, requests::RequestsApi,
    subscriptions::SubscriptionsApi, volume::VolumeApi,
};

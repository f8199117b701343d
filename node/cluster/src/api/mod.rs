//! The methods of [`Node`](crate::Node), grouped by purpose. Each view is only a reference to the node.

mod admin;
mod memory;
mod peers;
mod reports;
mod requests;
mod subscriptions;
mod volume;

pub use self::{
    admin::AdminApi, memory::MemoryApi, peers::PeersApi, reports::ReportsApi, requests::RequestsApi,
    subscriptions::SubscriptionsApi, volume::VolumeApi,
};

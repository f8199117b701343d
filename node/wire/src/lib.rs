//! The messages that Mizuya's programs exchange.
//!
//! 1. [`fill`]: a client's requests for single-flight fills, and their replies.
//! 2. [`peer`]: the stream between two nodes.
//! 3. [`admin`]: the operator's calls to a node, and the node's status. Each problem in it has a [`Reason`].
//! 4. [`activity`], [`histogram`] and [`sizing`] merge the reports of several nodes, and [`stats`] shows them as JSON.

pub mod activity;
pub mod fill;
pub mod histogram;
mod reason;
pub mod sizing;
pub mod stats;
pub mod wording;

pub use reason::Reason;

pub use self::proto::{admin::v1 as admin, peer::v1 as peer};

/// The first version of the peer protocol whose nodes know arbiters (rule T16, arbiters).
pub const ARBITERS_SINCE_PROTOCOL: u32 = 4;

/// Nested as the protobuf packages are, because generated code refers to other packages by relative paths.
#[allow(missing_docs, clippy::pedantic)]
mod proto {
    pub(crate) mod admin {
        /// The admin service that every node offers to the operator: status, topology, cordon, drain and live settings.
        pub mod v1 {
            tonic::include_proto!("mizuya.admin.v1");
        }
    }

    pub(crate) mod peer {
        /// The stream between two nodes: replication, forwarded requests and heartbeats.
        pub mod v1 {
            tonic::include_proto!("mizuya.peer.v1");
        }
    }
}

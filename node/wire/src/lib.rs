//! The interfaces between the operator and the nodes, and between nodes: the protobuf messages of the admin service and
//! the peer streams, the settings file, and the quorum rules, which the operator validates and the nodes apply.

pub mod activity;
pub mod credentials;
pub mod fill;
pub mod histogram;
pub mod invalidation;
pub mod keyspace_flags;
pub mod memory;
pub mod permissions;
pub mod quorum;
mod reason;
pub mod settings;
pub mod sizing;
pub mod stats;
pub mod wording;

pub use reason::Reason;

pub use self::proto::{admin::v1 as admin, peer::v1 as peer};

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

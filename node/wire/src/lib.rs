//! The interfaces between the operator and the nodes, and between nodes: two protobuf services, the settings file, and
//! the quorum rules, which the operator validates and the nodes apply.

pub mod credentials;
pub mod invalidation;
pub mod memory;
pub mod permissions;
pub mod quorum;
mod reason;
pub mod settings;
pub mod sizing;
pub mod wording;

pub use reason::Reason;

/// The admin service that every node offers to the operator: status, topology, cordon, drain and live settings.
#[allow(missing_docs, clippy::pedantic)]
pub mod admin {
    tonic::include_proto!("mizuya.admin.v1");
}

/// The stream between two nodes: replication, forwarded requests and heartbeats.
#[allow(missing_docs, clippy::pedantic)]
pub mod peer {
    tonic::include_proto!("mizuya.peer.v1");
}

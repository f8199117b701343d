//! The two Secrets of a cluster: names of their files, and whom their certificates are for.
//!
//! They are created if absent and never rendered again (rule O20, certificates): other keys would cut the nodes off from each other.

use std::collections::BTreeMap;

use k8s_openapi::{ByteString, api::core::v1::Secret};

use crate::logic::names::{Child, Identity};

/// The CA's certificate.
pub const CA_CERTIFICATE: &str = "ca.crt";
/// The CA's private key. Only the operator's Secret has it.
pub const CA_KEY: &str = "ca.key";
/// Certificate of the nodes or of the operator.
pub const CERTIFICATE: &str = "tls.crt";
/// Private key of [`CERTIFICATE`].
pub const KEY: &str = "tls.key";
/// Key that seals gossip datagrams: 32 bytes in base64.
pub const GOSSIP_KEY: &str = "gossip.key";

/// Whom a certificate is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// `node` or `operator`.
    pub common_name: String,
    /// Names that peers check when they connect.
    pub dns_names: Vec<String>,
}

/// All nodes of a cluster share one certificate.
pub fn node_subject(id: &Identity) -> Subject {
    let domain = id.peers_domain();
    Subject { common_name: "node".to_owned(), dns_names: vec![format!("*.{domain}"), domain, "localhost".to_owned()] }
}

/// The operator only connects to others, so its certificate needs no DNS name.
pub fn operator_subject() -> Subject {
    Subject { common_name: "operator".to_owned(), dns_names: Vec::new() }
}

/// The manifest of a Secret with these files.
pub fn render(id: &Identity, child: Child, files: BTreeMap<String, Vec<u8>>) -> Secret {
    Secret {
        metadata: id.metadata(child),
        type_: Some("Opaque".to_owned()),
        data: Some(files.into_iter().map(|(name, bytes)| (name, ByteString(bytes))).collect()),
        ..Secret::default()
    }
}

//! The two Secrets of a cluster, and whom their certificates are for (rule O20, certificates).
//!
//! The operator's Secret has the CA with its key, the gossip key and the operator's certificate. The nodes' Secret is
//! derived from it, and has no CA key. [`crate::logic::plan::rotation`] decides when they change.

use std::time::Duration;

use mizuya_pki::Subject;

use crate::logic::names::Identity;

/// The key of the CA that is already trusted and will issue the next certificates. Only during a rotation.
pub const NEXT_CA_KEY: &str = "next-ca.key";
/// How long the certificates of nodes and operator are valid: 90 days.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24 * 90);

/// All nodes of a cluster share one certificate.
pub fn node_subject(id: &Identity) -> Subject {
    let domain = id.peers_domain();
    Subject { common_name: "node", names: vec![format!("*.{domain}"), domain, "localhost".to_owned()] }
}

/// Nobody connects to the operator. Its name only tells which cluster a restored Secret was made for.
pub fn operator_subject(id: &Identity) -> Subject {
    Subject { common_name: "operator", names: vec![format!("operator.{}", id.peers_domain())] }
}

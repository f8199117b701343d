//! The two Secrets of a cluster, and the subjects of their certificates (rule O20, certificates).
//!
//! The operator's Secret has the CA with its key, the gossip key and the operator's certificate. The nodes' Secret is
//! derived from it, and has no CA key. [`crate::logic::plan::rotation`] decides when they change.

use std::time::Duration;

use mizuya_pki::Subject;

use crate::{
    crd::CacheClusterSpec,
    logic::names::{Child, Identity},
};

/// Secret entry with the private key of the next CA, which is trusted but does not issue yet. Present only during a
/// rotation.
pub const NEXT_CA_KEY: &str = "next-ca.key";
/// How long the certificates of nodes and operator are valid: 90 days.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24 * 90);
/// How long before its expiry a certificate is renewed: 30 days.
pub const RENEW_BEFORE_SECONDS: i64 = 30 * 24 * 3600;

/// Returns the subject of the wildcard certificate that all members of a cluster share.
pub fn node_subject(id: &Identity) -> Subject {
    let domain = id.peers_domain();
    Subject {
        common_name: "node",
        names: vec![format!("*.{domain}"), domain, "localhost".to_owned(), id.arbiter_member()],
    }
}

/// Returns the subject of the operator's client certificate. Its DNS name only identifies the cluster that a restored
/// Secret was issued for.
pub fn operator_subject(id: &Identity) -> Subject {
    Subject { common_name: "operator", names: vec![format!("operator.{}", id.peers_domain())] }
}

/// Returns the subject of the certificate for `tls: {}`: the Services in each spelling, the pods for cluster clients,
/// `localhost` for port forwarding, and the host of `service.announce`.
pub fn client_port_subject(id: &Identity, spec: &CacheClusterSpec) -> Subject {
    let spellings = |service: Child| {
        let name = service.name(&id.name);
        let in_namespace = ["", ".svc", ".svc.cluster.local"].map(|domain| format!("{name}.{}{domain}", id.namespace));
        std::iter::once(name).chain(in_namespace)
    };
    let announced = spec.service.announce.as_ref().and_then(|address| address.rsplit_once(':'));
    let announced = announced.map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let others = [format!("*.{}", id.peers_domain()), "localhost".to_owned()].into_iter().chain(announced);
    let names = [Child::ClientService, Child::OriginsService].into_iter().flat_map(spellings).chain(others);
    Subject { common_name: "cache", names: names.collect() }
}

//! Checks that the clients' certificate is valid for the names that they connect to.
//!
//! Many clients check the name only after the handshake, so the nodes can't count these failures.

use mizuya_api::ServiceType;
use mizuya_operator::logic::names::{Child, Identity};

use super::finding::{Finding, Severity};
use crate::snapshot::Snapshot;

pub(super) fn findings(snapshot: &Snapshot) -> Vec<Finding> {
    let spec = &snapshot.cache.spec;
    let id = Identity::of(&snapshot.cache);
    let Some(tls) = &spec.tls else { return Vec::new() };
    let announced = spec.service.announce.as_deref().and_then(|address| Some(address.rsplit_once(':')?.0));
    // The nodes report no IP addresses of a certificate.
    let announced = announced.filter(|host| host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_err());
    let mut findings = Vec::new();
    for names in snapshot.stats().filter_map(|stats| stats.certificate_names.as_ref()) {
        let covers = |host: &str| names.iter().any(|name| matches(name, host));
        let mut report = |severity, host: &str| {
            let has = if names.is_empty() { "no DNS name".to_owned() } else { names.join(", ") };
            let cause = format!("clients that verify {host} reject the certificate, which is for {has}");
            let fix = format!("put a certificate with this name into the Secret {}", id.tls_secret(tls));
            findings.push(Finding::new(severity, "CertificateNameMismatch", cause).fix(fix));
        };
        let services = [Child::ClientService, Child::OriginsService].into_iter().filter(|it| it.is_part_of(spec));
        for service in services.map(|service| service.name(&id.name)) {
            let host = format!("{service}.{}.svc", id.namespace);
            let is_other_form =
                |name: &String| name.starts_with(&format!("{host}.")) || host.starts_with(&format!("{name}."));
            let may_use_another = spec.service.r#type != ServiceType::ClusterIP
                || announced.is_some_and(covers)
                || names.iter().any(is_other_form)
                || covers(&format!("{host}.cluster.local"));
            if !covers(&host) {
                report(if may_use_another { Severity::Note } else { Severity::Error }, &host);
            }
        }
        if let Some(host) = announced.filter(|host| !covers(host)) {
            report(Severity::Warning, host);
        }
    }
    findings
}

/// Whether a certificate's name is valid for a host. A wildcard stands for exactly one label.
fn matches(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, of_host))) => domain.eq_ignore_ascii_case(of_host),
        _ => name.eq_ignore_ascii_case(host),
    }
}

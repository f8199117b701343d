//! Generates keys and certificates: each cluster has a CA, which issues one certificate for the nodes and one for the
//! operator (rule O20, certificates).
//!
//! The operator's Secret also has the CA's private key and the gossip key. So if the nodes' Secret is deleted, it can
//! be recreated from the operator's, and running nodes still accept those with the new certificate.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};

use crate::logic::children::secrets::{CA_CERTIFICATE, CA_KEY, CERTIFICATE, GOSSIP_KEY, KEY, Subject};

/// Content of a Secret by file name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Why a certificate cannot be generated.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The keys or the signature.
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// Name of the file that is missing in the operator's Secret.
    #[error(
        "the operator's Secret has no usable '{0}': restore it from a backup. Without one, delete both Secrets and then all \
         pods at once: the new certificates are not accepted by nodes that still run, and keys without a volume are lost"
    )]
    Missing(&'static str),
}

/// Files for the operator's Secret: CA with its private key, client certificate, gossip key.
pub fn operator_files(subject: &Subject) -> Result<Files, CertificateError> {
    let ca_key = KeyPair::generate()?;
    let ca = ca_params().self_signed(&ca_key)?;
    let ca_key_pem = ca_key.serialize_pem();
    let (certificate, key) = issue(ca_key, subject)?;
    let gossip: [u8; 32] = rand::random();
    Ok(Files::from([
        (CA_CERTIFICATE.to_owned(), ca.pem().into_bytes()),
        (CA_KEY.to_owned(), ca_key_pem.into_bytes()),
        (CERTIFICATE.to_owned(), certificate),
        (KEY.to_owned(), key),
        (GOSSIP_KEY.to_owned(), STANDARD.encode(gossip).into_bytes()),
    ]))
}

/// Files for the nodes' Secret, derived from those of the operator.
pub fn node_files(operator: &Files, subject: &Subject) -> Result<Files, CertificateError> {
    let file = |name: &'static str| operator.get(name).cloned().ok_or(CertificateError::Missing(name));
    let ca_key = String::from_utf8(file(CA_KEY)?).map_err(|_| CertificateError::Missing(CA_KEY))?;
    let (certificate, key) = issue(KeyPair::from_pem(&ca_key)?, subject)?;
    Ok(Files::from([
        (CA_CERTIFICATE.to_owned(), file(CA_CERTIFICATE)?),
        (CERTIFICATE.to_owned(), certificate),
        (KEY.to_owned(), key),
        (GOSSIP_KEY.to_owned(), file(GOSSIP_KEY)?),
    ]))
}

/// Whether a certificate in PEM format is valid for this DNS name. A certificate contains its names as plain text.
pub fn names(certificate: &[u8], name: &str) -> bool {
    let text = String::from_utf8_lossy(certificate);
    let base64: String = text.lines().filter(|line| !line.starts_with('-')).map(str::trim).collect();
    let bytes = STANDARD.decode(base64).unwrap_or_default();
    // The byte before a name is its length.
    let name = [&[name.len() as u8], name.as_bytes()].concat();
    bytes.windows(name.len()).any(|window| window == name)
}

/// Constant parameters, so that the CA's key alone is enough to issue another certificate.
fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, "mizuya cluster CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2120, 1, 1);
    params
}

/// A certificate for both servers and clients, and its private key.
fn issue(ca_key: KeyPair, subject: &Subject) -> Result<(Vec<u8>, Vec<u8>), CertificateError> {
    let mut params = CertificateParams::new(subject.dns_names.clone())?;
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, subject.common_name.as_str());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    // Certificates are not rotated yet, so they are valid as long as the CA.
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2120, 1, 1);
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &Issuer::new(ca_params(), ca_key))?;
    Ok((certificate.pem().into_bytes(), key.serialize_pem().into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::{
        children::secrets::{node_subject, operator_subject},
        names::Identity,
    };

    #[test]
    fn the_nodes_secret_can_be_recreated_from_the_operators() {
        let id = Identity { name: "quickstart".into(), namespace: "default".into(), uid: "1".into() };
        let operator = operator_files(&operator_subject()).unwrap();
        let first = node_files(&operator, &node_subject(&id)).unwrap();
        let second = node_files(&operator, &node_subject(&id)).unwrap();
        assert_eq!(first[CA_CERTIFICATE], second[CA_CERTIFICATE]);
        assert_eq!(first[GOSSIP_KEY], operator[GOSSIP_KEY]);
        assert_eq!(STANDARD.decode(&first[GOSSIP_KEY]).unwrap().len(), 32);
        assert!(!first.contains_key(CA_KEY), "nodes never get the CA's key");
    }

    #[test]
    fn a_certificate_names_its_own_cluster_only() {
        let id = |namespace: &str| Identity { name: "quickstart".into(), namespace: namespace.into(), uid: "1".into() };
        let operator = operator_files(&operator_subject()).unwrap();
        let files = node_files(&operator, &node_subject(&id("default"))).unwrap();
        for (namespace, expected) in [("default", true), ("default2", false), ("fault", false), ("copy", false)] {
            assert_eq!(names(&files[CERTIFICATE], &id(namespace).peers_domain()), expected, "{namespace}");
        }
        assert!(!names(b"no certificate", "quickstart-peers.default.svc"));
    }

    #[test]
    fn an_operators_secret_without_the_ca_key_is_named() {
        let id = Identity { name: "a".into(), namespace: "b".into(), uid: "1".into() };
        let mut operator = operator_files(&operator_subject()).unwrap();
        operator.remove(CA_KEY);
        let error = node_files(&operator, &node_subject(&id)).unwrap_err().to_string();
        assert!(error.contains("ca.key"), "{error}");
    }
}

//! Whether a certificate and its key can be used for TLS, as nodes do.

use std::{sync::Arc, time::Duration};

use k8s_openapi::jiff::Timestamp;
use mizuya_wire::credentials::Files;
use rustls::{
    CertificateError, Error, RootCertStore, ServerConfig,
    client::verify_server_cert_signed_by_trust_anchor,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};

/// What is wrong with `tls.crt` and `tls.key`, if anything is.
pub fn problem(files: &Files) -> Option<String> {
    let file = |name: &str| files.get(name).map(Vec::as_slice).unwrap_or_default();
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(file("tls.crt")).collect();
    let chain = match chain {
        Ok(chain) if !chain.is_empty() => chain,
        Ok(_) => return Some("tls.crt has no certificate in PEM format".to_owned()),
        Err(error) => return Some(format!("tls.crt is not a certificate in PEM format ({error})")),
    };
    let key = match PrivateKeyDer::from_pem_slice(file("tls.key")) {
        Ok(key) => key,
        Err(error) => return Some(format!("tls.key is not a key in PEM format ({error})")),
    };
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().ok()?.with_no_client_auth();
    match builder.with_single_cert(chain, key) {
        Ok(_) => None,
        Err(Error::InconsistentKeys(_)) => Some("tls.key does not fit tls.crt".to_owned()),
        Err(error) => Some(format!("tls.crt and tls.key cannot be used ({error})")),
    }
}

/// What is wrong with the authorities in `ca.crt`, if anything is.
pub fn authority_problem(text: &[u8]) -> Option<String> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(text) {
        let added =
            root.map_err(|error| error.to_string()).and_then(|root| roots.add(root).map_err(|error| error.to_string()));
        if let Err(error) = added {
            return Some(format!("ca.crt cannot be used ({error})"));
        }
    }
    roots.is_empty().then(|| "ca.crt has no certificate in PEM format".to_owned())
}

/// Until when the first certificate in `tls.crt` is valid.
pub fn expiry(files: &Files) -> Option<Timestamp> {
    let certificate = CertificateDer::from_pem_slice(files.get("tls.crt")?).ok()?;
    let certificate = ParsedCertificate::try_from(&certificate).ok()?;
    // The library only tells the date in an error. So it is asked about a time at which every certificate has expired.
    let never = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));
    match verify_server_cert_signed_by_trust_anchor(&certificate, &RootCertStore::empty(), &[], never, &[]) {
        Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Timestamp::from_second(not_after.as_secs().try_into().ok()?).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_of_another_certificate_is_noticed() {
        let signed = || rcgen::generate_simple_self_signed(["cache".to_owned()]).unwrap();
        let one = signed();
        let other = signed();
        let files = |certificate: &str, key: &str| {
            let file = |name: &str, text: &str| (name.to_owned(), text.as_bytes().to_vec());
            Files::from([file("tls.crt", certificate), file("tls.key", key)])
        };
        let certificate = one.cert.pem();
        let key = one.signing_key.serialize_pem();
        assert_eq!(problem(&files(&certificate, &key)), None);
        let cases = [
            (files(&certificate, &other.signing_key.serialize_pem()), "tls.key does not fit tls.crt"),
            (files(&certificate, "key"), "tls.key is not a key"),
            (files("certificate", &key), "tls.crt has no certificate"),
        ];
        for (files, expected) in cases {
            let found = problem(&files).unwrap();
            assert!(found.contains(expected), "{found}");
        }
    }
}

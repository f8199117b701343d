//! TLS configurations from the files `ca.crt`, `tls.crt` and `tls.key`.

use std::sync::Arc;

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use crate::{CA_CERTIFICATE, CERTIFICATE, Error, Files, KEY, file, text, unverified::Unverified};

/// Whether a server asks its clients for a certificate that a CA in `ca.crt` has issued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    Ignored,
    /// A client without a certificate completes the handshake, so that the server can tell it why it is rejected.
    Optional,
    Required,
}

/// Configures a server with `tls.crt` and `tls.key`.
pub fn server(files: &Files, clients: ClientCertificates) -> Result<ServerConfig, Error> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(refused)?;
    let builder = if clients == ClientCertificates::Ignored {
        builder.with_no_client_auth()
    } else {
        let roots = Arc::new(roots(file(files, CA_CERTIFICATE)?)?);
        let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
        if clients == ClientCertificates::Optional {
            verifier = verifier.allow_unauthenticated();
        }
        let verifier = verifier.build().map_err(|error| Error::Unusable(CA_CERTIFICATE, error.to_string()))?;
        builder.with_client_cert_verifier(verifier)
    };
    builder.with_single_cert(chain(file(files, CERTIFICATE)?, CERTIFICATE)?, key(files)?).map_err(refused)
}

/// Configures a client that trusts `ca.crt` and presents `tls.crt`.
pub fn mutual_client(files: &Files) -> Result<ClientConfig, Error> {
    let builder = client_builder()?.with_root_certificates(roots(file(files, CA_CERTIFICATE)?)?);
    builder.with_client_auth_cert(chain(file(files, CERTIFICATE)?, CERTIFICATE)?, key(files)?).map_err(refused)
}

/// Configures mutual TLS like [`mutual_client`], for gRPC calls to a node's admin service.
pub fn admin_client(files: &Files, server_name: &str) -> Result<ClientTlsConfig, Error> {
    Ok(ClientTlsConfig::new()
        .domain_name(server_name)
        .ca_certificate(Certificate::from_pem(text(file(files, CA_CERTIFICATE)?)))
        .identity(Identity::from_pem(text(file(files, CERTIFICATE)?), text(file(files, KEY)?))))
}

/// Configures a client without a certificate that trusts the CAs in this PEM text.
pub fn client(authorities: &[u8]) -> Result<ClientConfig, Error> {
    Ok(client_builder()?.with_root_certificates(roots(authorities)?).with_no_client_auth())
}

/// Configures a client that accepts any server: the connection is encrypted, but not authenticated.
pub fn unverified_client() -> Result<ClientConfig, Error> {
    let verifier = Arc::new(Unverified(provider()));
    Ok(client_builder()?.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Returns the crypto provider that all configurations use.
#[expect(deprecated, reason = "the post-quantum provider, aws-lc, is excluded in deny.toml")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Makes [`provider`] the default of the process, unless there is one. The Kubernetes and Redis clients use it.
pub fn install_provider() {
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

fn client_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, Error> {
    ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().map_err(refused)
}

fn chain(pem: &[u8], name: &'static str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = text(pem);
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or(Error::NoCertificate(name))?;
    // The parser takes a malformed certificate for a comment. UTF-16 that was appended to the file has NULs.
    let is_end = |line: &&str| {
        let line = line.replace('\0', "");
        !line.starts_with('#') && line.contains("-----END") && line.contains("CERTIFICATE-----")
    };
    if text.lines().filter(is_end).count() > chain.len() {
        let reason =
            "one of its certificates is indented, lacks a line break before it, or has another encoding or label";
        return Err(Error::Unusable(name, reason.to_owned()));
    }
    Ok(chain)
}

fn key(files: &Files) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(text(file(files, KEY)?).as_bytes()).map_err(|_| Error::NoKey(KEY))
}

fn roots(pem: &[u8]) -> Result<RootCertStore, Error> {
    let mut roots = RootCertStore::empty();
    for root in chain(pem, CA_CERTIFICATE)? {
        roots.add(root).map_err(|error| Error::Unusable(CA_CERTIFICATE, error.to_string()))?;
    }
    Ok(roots)
}

fn refused(error: rustls::Error) -> Error {
    match error {
        rustls::Error::InconsistentKeys(_) => Error::KeyMismatch { key: KEY, certificate: CERTIFICATE },
        other => Error::Unusable(CERTIFICATE, other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Subject};

    #[test]
    fn files_from_windows_are_read_also_if_they_were_appended_to_each_other() {
        let authorities = [0, 1].map(|now| Authority::generate(now).unwrap());
        let marked = |pem: &str| format!("\u{feff}{}", pem.replace('\n', "\r\n"));
        let bundle: String = authorities.iter().map(|authority| marked(&authority.certificate().pem)).collect();
        let subject = Subject { common_name: "node", names: Vec::new() };
        let mut files = authorities[1].issue(&subject, 0, Authority::LIFETIME).unwrap();
        for content in files.values_mut() {
            *content = marked(&text(content)).encode_utf16().flat_map(u16::to_le_bytes).collect();
        }
        files.insert(CA_CERTIFICATE.to_owned(), bundle.clone().into_bytes());
        assert!(server(&files, ClientCertificates::Required).is_ok());
        assert_eq!(roots(bundle.as_bytes()).unwrap().len(), 2);
        assert!(Authority::load(marked(&authorities[1].key_pem()).as_bytes(), bundle.as_bytes()).is_ok());
        let key = crate::gossip::generate();
        assert_eq!(crate::gossip::parse(marked(&text(&crate::gossip::encode(&[key]))).as_bytes()).unwrap(), [key]);
    }

    #[test]
    fn no_certificate_of_a_bundle_is_skipped_in_silence() {
        let [old, new] = [0, 1].map(|now| Authority::generate(now).unwrap().certificate().pem.clone());
        let prefixed = |prefix| new.lines().flat_map(|line| [prefix, line, "\n"]).collect::<String>().into_bytes();
        let utf16 = format!("\u{feff}{new}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let bundle = |first: &str, second: &[u8]| roots(&[first.as_bytes(), second].concat()).map(|roots| roots.len());
        for (first, second) in [(&old[..], utf16), (&old, prefixed("  ")), (old.trim_end(), prefixed(""))] {
            assert!(matches!(bundle(first, &second), Err(Error::Unusable(CA_CERTIFICATE, _))));
        }
        assert_eq!(bundle(&old, &prefixed("# ")).unwrap(), 1);
        assert!(bundle(&old, new.replace("CERTIFICATE", "TRUSTED CERTIFICATE").as_bytes()).is_err());
        assert_eq!(bundle(&old, new.replace("CERTIFICATE", "CERTIFICATE REQUEST").as_bytes()).unwrap(), 1);
    }

    #[test]
    fn a_file_that_cannot_be_used_is_named() {
        let authority = Authority::generate(0).unwrap();
        let subject = Subject { common_name: "node", names: Vec::new() };
        let issue = || authority.issue(&subject, 0, Authority::LIFETIME).unwrap();
        let mut files = issue();
        files.insert(CA_CERTIFICATE.to_owned(), authority.certificate().pem.clone().into_bytes());
        assert!(server(&files, ClientCertificates::Required).is_ok() && mutual_client(&files).is_ok());
        for (name, content, expected) in [
            (KEY, &issue()[KEY][..], "tls.key does not match tls.crt"),
            (KEY, b"key", "tls.key is not a key in PEM format"),
            (CERTIFICATE, b"certificate", "tls.crt has no certificate in PEM format"),
            (CA_CERTIFICATE, b"", "ca.crt is missing"),
        ] {
            let mut files = files.clone();
            files.insert(name.to_owned(), content.to_vec());
            assert_eq!(server(&files, ClientCertificates::Required).unwrap_err().to_string(), expected);
        }
    }
}

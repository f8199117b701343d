//! A cluster's certificate authority (CA).

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use time::OffsetDateTime;

use crate::{CA_CERTIFICATE, CA_KEY, CERTIFICATE, Certificate, Error, Files, KEY, certificate::CLOCK_SKEW};

/// A CA with its private key.
pub struct Authority {
    key: KeyPair,
    certificate: Certificate,
}

/// The subject of a certificate that is valid for both server and client authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub common_name: &'static str,
    /// DNS names or IP addresses.
    pub names: Vec<String>,
}

impl Authority {
    /// Ten years.
    pub const LIFETIME: Duration = Duration::from_hours(24 * 3650);

    /// Creates a CA. Its name is random, so that the name of a certificate's issuer identifies the CA.
    pub fn generate(now: i64) -> Result<Self, Error> {
        let name = format!("Mizuya CA {:016x}", rand::random::<u64>());
        let mut params = with_name_and_validity(CertificateParams::default(), &name, now, Self::LIFETIME);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = Certificate::first(params.self_signed(&key)?.pem().as_bytes(), CA_CERTIFICATE)?;
        Ok(Self { key, certificate })
    }

    /// Finds the CA of a private key in a bundle of certificates. Both are in PEM format.
    pub fn load(key: &[u8], bundle: &[u8]) -> Result<Self, Error> {
        let key = KeyPair::from_pem(&crate::text(key)).map_err(|_| Error::NoKey(CA_KEY))?;
        let mut certificates = Certificate::all(bundle, CA_CERTIFICATE)?.into_iter();
        let certificate = certificates.find(|certificate| certificate.public_key == key.public_key_raw());
        let mismatch = Error::KeyMismatch { key: CA_KEY, certificate: CA_CERTIFICATE };
        Ok(Self { key, certificate: certificate.ok_or(mismatch)? })
    }

    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Issues a certificate with a new key. Returns the files `tls.crt` and `tls.key`.
    pub fn issue(&self, subject: &Subject, now: i64, lifetime: Duration) -> Result<Files, Error> {
        let params = CertificateParams::new(subject.names.clone())?;
        let mut params = with_name_and_validity(params, subject.common_name, now, lifetime);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &Issuer::from_ca_cert_pem(&self.certificate.pem, &self.key)?)?;
        Ok(Files::from([
            (CERTIFICATE.to_owned(), certificate.pem().into_bytes()),
            (KEY.to_owned(), key.serialize_pem().into_bytes()),
        ]))
    }
}

fn with_name_and_validity(
    mut params: CertificateParams,
    name: &str,
    now: i64,
    lifetime: Duration,
) -> CertificateParams {
    let now = OffsetDateTime::from_unix_timestamp(now).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - CLOCK_SKEW;
    params.not_after = now + lifetime;
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loaded_authority_issues_certificates_that_name_it() {
        let [ours, other] = [(); 2].map(|()| Authority::generate(1_000_000).unwrap());
        let bundle = other.certificate.pem.clone() + &ours.certificate.pem;
        let loaded = Authority::load(ours.key_pem().as_bytes(), bundle.as_bytes()).unwrap();
        let subject = Subject { common_name: "node", names: vec!["*.cache.svc".to_owned()] };
        let files = loaded.issue(&subject, 2_000_000, Duration::from_secs(5)).unwrap();
        let issued = Certificate::first(&files[CERTIFICATE], CERTIFICATE).unwrap();
        assert_eq!((issued.issued_at, issued.expires_at, &issued.names), (2_000_000, 2_000_005, &subject.names));
        assert!(issued.is_issued_by(ours.certificate()) && !issued.is_issued_by(other.certificate()));
        let error = Authority::load(ours.key_pem().as_bytes(), other.certificate.pem.as_bytes()).err().unwrap();
        assert_eq!(error.to_string(), "ca.key does not match ca.crt");
    }
}

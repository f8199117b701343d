//! A test CA that signs certificates for the client port.

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::{Value, json};

/// A CA with a fresh key.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new() -> Result<Self> {
        let mut request = CertificateParams::default();
        // Otherwise the CA would have the same subject as the certificates that it signs, which would look self-signed.
        request.distinguished_name.push(DnType::CommonName, "authority");
        request.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        request.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Self(CertifiedIssuer::self_signed(request, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)?))
    }

    /// Returns the CA's certificate, which clients trust.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// A new certificate for a name or an address, as the data of a Secret.
    pub fn sign(&self, subject: &str) -> Result<Value> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut request = CertificateParams::new([subject.to_owned()])?;
        // Python requires it.
        request.use_authority_key_identifier_extension = true;
        let certificate = request.signed_by(&key, &self.0)?;
        Ok(json!({ "tls.crt": certificate.pem(), "tls.key": key.serialize_pem() }))
    }
}

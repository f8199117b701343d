//! Certificate authorities, the certificates that they sign, and the key of service account tokens.

use crate::addresses::{CLUSTER_DOMAIN, CONTROL_PLANE, KUBERNETES_SERVICE};
use crate::folders::StateFolder;
use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use std::path::PathBuf;

/// A certificate with its key, as PEM files.
#[derive(Clone, Debug)]
pub(crate) struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// A certificate authority.
#[derive(Debug)]
pub(crate) struct Authority<'a> {
    state: &'a StateFolder,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The CA's own certificate and key.
    pub(crate) files: Pair,
}

/// A Kubernetes user. Its certificate has the name as common name and the group as organization.
#[derive(Clone, Copy, Debug)]
pub(crate) struct User<'a> {
    pub(crate) name: &'a str,
    pub(crate) group: Option<&'a str>,
}

impl<'a> Authority<'a> {
    /// Creates a CA, in files of this name.
    pub(crate) fn new(state: &'a StateFolder, name: &str) -> Result<Self> {
        let mut request = CertificateParams::default();
        request.distinguished_name = subject(name, None);
        request.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        request.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let issuer = CertifiedIssuer::self_signed(request, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)?;
        let files = write(state, name, &issuer.pem(), &issuer.key().serialize_pem())?;
        Ok(Self { state, issuer, files })
    }

    /// Signs a certificate for a client that authenticates as `user`.
    pub(crate) fn client(&self, file: &str, user: User<'_>) -> Result<Pair> {
        let mut request = CertificateParams::default();
        request.distinguished_name = subject(user.name, user.group);
        request.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(file, request)
    }

    /// Signs the API server's certificate for all its names and addresses.
    pub(crate) fn api_server(&self) -> Result<Pair> {
        let names = [
            "localhost".to_owned(),
            "kubernetes".to_owned(),
            "kubernetes.default".to_owned(),
            "kubernetes.default.svc".to_owned(),
            format!("kubernetes.default.svc.{CLUSTER_DOMAIN}"),
            KUBERNETES_SERVICE.to_owned(),
            CONTROL_PLANE.to_owned(),
        ];
        let mut request = CertificateParams::new(names)?;
        request.distinguished_name = subject("kube-apiserver", None);
        request.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.sign("kube-apiserver", request)
    }

    fn sign(&self, file: &str, mut request: CertificateParams) -> Result<Pair> {
        request.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = request.signed_by(&key, &self.issuer)?;
        write(self.state, file, &certificate.pem(), &key.serialize_pem())
    }
}

/// Creates the key pair that signs service account tokens. The result's `certificate` is the public key.
pub(crate) fn service_account_key(state: &StateFolder) -> Result<Pair> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    write(state, "service-account", &key.public_key_pem(), &key.serialize_pem())
}

fn subject(name: &str, group: Option<&str>) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    if let Some(group) = group {
        subject.push(DnType::OrganizationName, group);
    }
    subject
}

fn write(state: &StateFolder, name: &str, certificate: &str, key: &str) -> Result<Pair> {
    let certificate = state.write(&format!("certificates/{name}.crt"), certificate)?;
    let key = state.write(&format!("certificates/{name}.key"), key).context("can't write a private key")?;
    std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    Ok(Pair { certificate, key })
}

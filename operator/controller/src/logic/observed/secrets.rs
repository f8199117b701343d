//! The state of a cluster's own two Secrets (rule O20, certificates).

use std::{fmt, sync::Arc};

use mizuya_pki::{
    Authority, CA_CERTIFICATE, CA_KEY, CERTIFICATE, Certificate, Files, GOSSIP_KEY, KEY, NODE_FILES, file, fingerprint,
    gossip, tls,
};

use crate::logic::{children::secrets::NEXT_CA_KEY, names::Identity};

/// A summary of one of the cluster's own Secrets. It contains neither the CA key nor the gossip key.
#[derive(Clone, Debug, Default)]
pub struct OwnSecret {
    pub resource_version: String,
    /// The fingerprint that nodes report when they use these files.
    pub fingerprint: Vec<u8>,
    /// Fingerprint of the CAs and gossip keys, on which both Secrets must agree.
    pub trust: Vec<u8>,
    /// Expiry of the first CA, as Unix time in seconds. `None` if the CAs or gossip keys are unusable, or belong to a
    /// cache in another namespace.
    pub authority_expires_at: Option<i64>,
    /// Validity of the leaf certificate. `None` if it is unusable, or was not issued by the first CA.
    pub validity: Option<Validity>,
    /// Whether the Secret has the private key of the first CA.
    pub can_issue: bool,
    /// Whether the leaf certificate has the arbiter's name.
    pub names_arbiter: bool,
    pub stage: Stage,
    /// The value of the annotation that has started the last rotation.
    pub rotated_at: Option<String>,
    /// The TLS files for connecting to a node.
    pub client_files: HiddenFiles,
}

/// A certificate's validity period, as Unix times in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub issued_at: i64,
    pub expires_at: i64,
}

/// The stage of a rotation, derived from the operator's Secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// There is one CA and one gossip key.
    #[default]
    Steady,
    /// The new CA and gossip key are trusted, and the old ones still used.
    Trusting,
    /// The new CA and gossip key are used, and the old ones still trusted.
    Switched,
}

/// Entries of a Secret. `Debug` hides their content.
#[derive(Clone, Default)]
pub struct HiddenFiles(pub Arc<Files>);

impl fmt::Debug for HiddenFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HiddenFiles")
    }
}

impl OwnSecret {
    /// Summarizes a Secret. `rotated_at` is the value of its rotation annotation.
    pub fn new(id: &Identity, files: &Files, resource_version: String, rotated_at: Option<String>) -> Self {
        let content = |name| file(files, name).unwrap_or_default();
        let authorities = Certificate::all(content(CA_CERTIFICATE), CA_CERTIFICATE).unwrap_or_default();
        let certificate = Certificate::first(content(CERTIFICATE), CERTIFICATE).ok();
        let suffix = format!(".{}", id.peers_domain());
        let is_copy =
            certificate.as_ref().is_some_and(|it| it.names.first().is_some_and(|name| !name.ends_with(&suffix)));
        let authority = authorities.first().filter(|_| !is_copy && gossip::parse(content(GOSSIP_KEY)).is_ok());
        let is_usable =
            |it: &Certificate| authority.is_some_and(|ca| it.is_issued_by(ca)) && tls::mutual_client(files).is_ok();
        let has_key = |name, authority: &Certificate| Authority::load(content(name), authority.pem.as_bytes()).is_ok();
        let stage = match &authorities[..] {
            [_, .., next] if has_key(NEXT_CA_KEY, next) => Stage::Trusting,
            [_, _, ..] => Stage::Switched,
            _ => Stage::Steady,
        };
        let client_files = [CA_CERTIFICATE, CERTIFICATE, KEY].map(|name| (name.to_owned(), content(name).to_vec()));
        Self {
            resource_version,
            fingerprint: fingerprint(files, &NODE_FILES),
            trust: fingerprint(files, &[CA_CERTIFICATE, GOSSIP_KEY]),
            authority_expires_at: authority.map(|authority| authority.expires_at),
            names_arbiter: certificate.as_ref().is_some_and(|it| it.names.contains(&id.arbiter_member())),
            validity: certificate
                .filter(is_usable)
                .map(|it| Validity { issued_at: it.issued_at, expires_at: it.expires_at }),
            can_issue: authority.is_some_and(|authority| has_key(CA_KEY, authority)),
            stage,
            rotated_at,
            client_files: HiddenFiles(Arc::new(client_files.into())),
        }
    }
}

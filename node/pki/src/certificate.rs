//! Parses the X.509 fields that the operator and the nodes need.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use x509_parser::{extensions::GeneralName, pem::Pem};

use crate::{Error, text};

/// Certificates are backdated by this much, to tolerate clock skew.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_hours(24);

/// A parsed certificate. Its signature was not verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// `notBefore` plus the backdating. Exact only for certificates from an [`Authority`](crate::Authority).
    pub issued_at: i64,
    pub expires_at: i64,
    /// DNS names.
    pub names: Vec<String>,
    /// The whole certificate in PEM format.
    pub pem: String,
    pub(crate) public_key: Vec<u8>,
    subject: String,
    issuer: String,
}

impl Certificate {
    /// Parses the first certificate of a PEM file. `name` is the file's name in errors.
    pub fn first(pem: &[u8], name: &'static str) -> Result<Self, Error> {
        Ok(Self::all(pem, name)?.swap_remove(0))
    }

    /// Parses all certificates of a PEM file, which must have at least one. `name` is the file's name in errors.
    pub fn all(pem: &[u8], name: &'static str) -> Result<Vec<Self>, Error> {
        let pem = text(pem);
        let blocks =
            Pem::iter_from_buffer(pem.as_bytes()).map_while(Result::ok).filter(|block| block.label == "CERTIFICATE");
        let all: Option<Vec<Self>> = blocks.map(|block| Self::parse(&block)).collect();
        all.filter(|all| !all.is_empty()).ok_or(Error::NoCertificate(name))
    }

    fn parse(block: &Pem) -> Option<Self> {
        let parsed = block.parse_x509().ok()?;
        let names = parsed.subject_alternative_name().ok()?.into_iter().flat_map(|names| &names.value.general_names);
        let dns_name = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        };
        // 48 bytes are a line of 64 characters.
        let lines: Vec<String> = block.contents.chunks(48).map(|line| STANDARD.encode(line)).collect();
        Some(Self {
            issued_at: parsed.validity().not_before.timestamp() + CLOCK_SKEW.as_secs() as i64,
            expires_at: parsed.validity().not_after.timestamp(),
            names: names.filter_map(dns_name).collect(),
            pem: format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n")),
            public_key: parsed.public_key().subject_public_key.data.to_vec(),
            subject: parsed.subject().to_string(),
            issuer: parsed.issuer().to_string(),
        })
    }

    /// Whether the issuer's name matches the CA's subject. The signature is not verified.
    pub fn is_issued_by(&self, authority: &Self) -> bool {
        self.issuer == authority.subject
    }
}

//! Issues and checks certificates, and builds every TLS configuration, for the operator, the nodes and `init-secrets`.
//!
//! - [`Authority`] is a cluster's CA, which issues the certificates of nodes and operator.
//! - [`Certificate`] has the fields of a certificate that decisions depend on.
//! - [`gossip`] has the keys that encrypt datagrams.
//! - [`tls`] turns [`Files`] into configurations for rustls and tonic.
//!
//! All times are seconds since 1970.

mod authority;
mod certificate;
pub mod gossip;
pub mod tls;
mod unverified;

use std::{collections::BTreeMap, fs, io, path::Path};

use sha2::{Digest, Sha256};

pub use self::{
    authority::{Authority, Subject},
    certificate::Certificate,
};

/// The content of a Secret or a folder, by file name.
pub type Files = BTreeMap<String, Vec<u8>>;

/// The trusted CAs, in PEM format. There are two during a rotation.
pub const CA_CERTIFICATE: &str = "ca.crt";
/// The private key of the CA that issues certificates.
pub const CA_KEY: &str = "ca.key";
/// The holder's certificate chain.
pub const CERTIFICATE: &str = "tls.crt";
/// The private key of [`CERTIFICATE`].
pub const KEY: &str = "tls.key";
/// See [`gossip`].
pub const GOSSIP_KEY: &str = "gossip.key";
/// The files that a node needs to take part in a cluster.
pub const NODE_FILES: [&str; 4] = [CA_CERTIFICATE, CERTIFICATE, KEY, GOSSIP_KEY];

/// Why a certificate or key can't be used or created. The message names the file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{0}: {1}")]
    Read(&'static str, #[source] io::Error),
    #[error("{0} has no certificate in PEM format")]
    NoCertificate(&'static str),
    #[error("{0} is not a key in PEM format")]
    NoKey(&'static str),
    #[error("{key} does not match {certificate}")]
    KeyMismatch { key: &'static str, certificate: &'static str },
    #[error("{0} cannot be used ({1})")]
    Unusable(&'static str, String),
    #[error("cannot create a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// Reads these files of a folder.
pub fn read(folder: &Path, names: &[&'static str]) -> Result<Files, Error> {
    let read = |name: &&'static str| match fs::read(folder.join(name)) {
        Ok(content) => Ok(((*name).to_owned(), content)),
        Err(error) => Err(Error::Read(name, error)),
    };
    names.iter().map(read).collect()
}

/// Returns one file, or an error that names it.
pub fn file<'a>(files: &'a Files, name: &'static str) -> Result<&'a [u8], Error> {
    files.get(name).map(Vec::as_slice).filter(|content| !content.is_empty()).ok_or(Error::Missing(name))
}

/// Returns the text of a file with certificates or keys. A rotation appends files to each other, so a byte order mark
/// may precede any line, and would hide it.
fn text(content: &[u8]) -> String {
    mizuya_text::decode_lossy(content).replace('\u{feff}', "")
}

/// Hashes these files, so that two holders can compare them without revealing them.
pub fn fingerprint(files: &Files, names: &[&str]) -> Vec<u8> {
    let digests = names.iter().map(|name| Sha256::digest(files.get(*name).map_or_default(Vec::as_slice)));
    digests.fold(Sha256::new(), Digest::chain_update).finalize().to_vec()
}

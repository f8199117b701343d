//! `mizuya-node init-secrets`: creates the certificates and the gossip key of a cluster.

use std::{
    fs, io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

use super::{GOSSIP_KEY_BYTES, SecurityError, read};

/// Certificates are valid until the first day of the year after this many years.
const VALID_YEARS: u64 = 10;
const SECONDS_PER_YEAR: u64 = 31_556_952;

/// Writes the secrets of a cluster to a folder, and returns the files that were written. An existing authority and gossip
/// key are kept, so that a certificate for another member can be added. The certificate is always replaced; it is valid for
/// `localhost` and these names.
pub fn init(dir: &Path, names: &[String]) -> Result<Vec<PathBuf>, SecurityError> {
    fs::create_dir_all(dir).map_err(|source| SecurityError::File { path: dir.to_owned(), source })?;
    let mut written = Vec::new();
    let ca_key = dir.join("ca.key");
    let authority = if ca_key.exists() {
        KeyPair::from_pem(&String::from_utf8_lossy(&read(&ca_key)?))?
    } else {
        let key = KeyPair::generate()?;
        write(&ca_key, key.serialize_pem().as_bytes(), &mut written)?;
        write(&dir.join("ca.crt"), authority_params().self_signed(&key)?.pem().as_bytes(), &mut written)?;
        key
    };
    let issuer = Issuer::new(authority_params(), authority);
    let key = KeyPair::generate()?;
    let certificate = member_params(names)?.signed_by(&key, &issuer)?;
    write(&dir.join("tls.crt"), certificate.pem().as_bytes(), &mut written)?;
    write(&dir.join("tls.key"), key.serialize_pem().as_bytes(), &mut written)?;
    let gossip = dir.join("gossip.key");
    if !gossip.exists() {
        let text = BASE64.encode(rand::random::<[u8; GOSSIP_KEY_BYTES]>());
        write(&gossip, text.as_bytes(), &mut written)?;
    }
    Ok(written)
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name("Mizuya cluster authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.not_after = rcgen::date_time_ymd(expiry_year(), 1, 1);
    params
}

fn member_params(names: &[String]) -> Result<CertificateParams, SecurityError> {
    let mut all = vec!["localhost".to_owned()];
    all.extend(names.iter().filter(|name| *name != "localhost").cloned());
    let mut params = CertificateParams::new(all)?;
    params.distinguished_name = common_name("Mizuya cluster member");
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_after = rcgen::date_time_ymd(expiry_year(), 1, 1);
    Ok(params)
}

fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn expiry_year() -> i32 {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    (1970 + seconds / SECONDS_PER_YEAR + VALID_YEARS) as i32
}

fn write(path: &Path, content: &[u8], written: &mut Vec<PathBuf>) -> Result<(), SecurityError> {
    let secret = path.extension().is_some_and(|extension| extension == "key");
    let mode = if secret { 0o600 } else { 0o644 };
    let file = |source| SecurityError::File { path: path.to_owned(), source };
    let mut target =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path).map_err(file)?;
    io::Write::write_all(&mut target, content).map_err(file)?;
    written.push(path.to_owned());
    Ok(())
}

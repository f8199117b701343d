//! `mizuya-node init-secrets`: creates the certificates, the gossip key and the hash seed of a cluster.

use std::{
    fs, io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use mizuya_pki::{Authority, CA_CERTIFICATE, CA_KEY, Files, GOSSIP_KEY, Subject, file, gossip};

use super::{HASH_SEED, SecurityError};

/// Writes the secrets of a cluster to a folder, and returns the files that were written. An existing CA, gossip key and
/// seed are kept, so that a certificate for another member can be added. The certificate is always replaced; it is
/// valid for `localhost` and these names.
pub fn init(dir: &Path, names: &[String]) -> Result<Vec<PathBuf>, SecurityError> {
    fs::create_dir_all(dir).map_err(|source| SecurityError::Write { path: dir.to_owned(), source })?;
    let files = new_files(dir, names).map_err(SecurityError::in_folder(dir))?;
    files.iter().map(|(name, content)| write(dir.join(name), content)).collect()
}

fn new_files(dir: &Path, names: &[String]) -> Result<Files, mizuya_pki::Error> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64;
    let mut files = Files::new();
    let authority = if dir.join(CA_KEY).exists() {
        let existing = mizuya_pki::read(dir, &[CA_KEY, CA_CERTIFICATE])?;
        Authority::load(file(&existing, CA_KEY)?, file(&existing, CA_CERTIFICATE)?)?
    } else {
        let authority = Authority::generate(now)?;
        files.insert(CA_KEY.to_owned(), authority.key_pem().into_bytes());
        files.insert(CA_CERTIFICATE.to_owned(), authority.certificate().pem.clone().into_bytes());
        authority
    };
    let others = names.iter().filter(|name| *name != "localhost").cloned();
    let subject =
        Subject { common_name: "node", names: std::iter::once("localhost".to_owned()).chain(others).collect() };
    // Use the CA's lifetime, because without the operator nothing renews the certificate.
    files.extend(authority.issue(&subject, now, Authority::LIFETIME)?);
    for name in [GOSSIP_KEY, HASH_SEED].into_iter().filter(|name| !dir.join(name).exists()) {
        files.insert(name.to_owned(), gossip::encode(&[gossip::generate()]));
    }
    Ok(files)
}

fn write(path: PathBuf, content: &[u8]) -> Result<PathBuf, SecurityError> {
    let is_public = path.extension().is_some_and(|extension| extension == "crt");
    let mode = if is_public { 0o644 } else { 0o600 };
    let file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&path);
    match file.and_then(|mut file| io::Write::write_all(&mut file, content)) {
        Ok(()) => Ok(path),
        Err(source) => Err(SecurityError::Write { path, source }),
    }
}

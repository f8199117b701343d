//! Authentication between members (rule O20, certificates): mutual TLS with the cluster's own CA, and a shared key for
//! gossip.
//!
//! Both are files in the folder `security.dir`, which is reloaded every second; open connections are not affected.
//! [`init_secrets`] creates the files for installations without the operator. [`refusals`] counts unauthenticated
//! attempts.

pub mod init_secrets;
pub mod refusals;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use mizuya_pki::{
    CA_CERTIFICATE, CERTIFICATE, Certificate, Files, GOSSIP_KEY, NODE_FILES, file, gossip,
    tls::{self, ClientCertificates},
};
use mizuya_settings::Settings;
use rustls::{ClientConfig, ServerConfig, pki_types::ServerName};
use sha2::{Digest, Sha256};
use tokio::{io::BufReader, net::TcpStream, time::sleep};
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::either::Either;

use crate::login_budget::MeteredSocket;

/// The file with the seed of the hash order, unless the settings have one.
const HASH_SEED: &str = "hash.seed";
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A connection to or from a peer port. Only the data stream from a member uses the buffer.
pub(crate) type Socket = Either<TlsStream<BufReader<MeteredSocket>>, MeteredSocket>;

/// Returns the socket below TLS.
pub(crate) fn metered(socket: &mut Socket) -> &mut MeteredSocket {
    match socket {
        Either::Left(tls) => tls.get_mut().0.get_mut(),
        Either::Right(plain) => plain,
    }
}

/// Every read bypasses a buffer of one byte.
pub(crate) fn unbuffered(socket: MeteredSocket) -> BufReader<MeteredSocket> {
    BufReader::with_capacity(1, socket)
}

/// Why certificates and keys cannot be used or created.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// Neither `security.dir` nor `security.insecure` is set.
    #[error(
        "members need certificates to authenticate each other: run `mizuya-node init-secrets DIR --name NAME` and set \
         security.dir to DIR (the same files on every member), or set security.insecure to true to accept anyone who \
         reaches the peer port. To run one node alone, pass `--mode single`"
    )]
    NotConfigured,
    /// A file is missing or invalid.
    #[error("security.dir: {dir}: {source}; `mizuya-node init-secrets DIR --name NAME` creates the files")]
    Files {
        /// The value of `security.dir`.
        dir: PathBuf,
        /// The cause, which names the file.
        source: mizuya_pki::Error,
    },
    /// `init-secrets` can't write a file.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file or its folder.
        path: PathBuf,
        /// The file system's error.
        source: io::Error,
    },
}

impl SecurityError {
    fn in_folder(dir: &Path) -> impl Fn(mizuya_pki::Error) -> Self {
        move |source| Self::Files { dir: dir.to_owned(), source }
    }
}

/// How members authenticate each other.
pub enum Security {
    /// Mutual TLS between members, and encrypted gossip.
    Mutual { dir: PathBuf, secrets: ArcSwap<Secrets> },
    /// No authentication: anyone who can reach the peer port is accepted.
    Insecure,
}

/// The content of `security.dir`, ready for use.
pub struct Secrets {
    /// Lets a caller without a certificate complete the handshake, so that the port can tell it why it is rejected.
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
    /// The first key encrypts.
    pub gossip_keys: Vec<gossip::Key>,
    /// Identifies these files, so that the operator can tell when a rotation step has reached the node.
    pub fingerprint: Vec<u8>,
    /// Expiry of the node's certificate and of the first CA, as Unix times in seconds.
    pub expires_at: i64,
    pub authority_expires_at: i64,
}

impl Security {
    /// Reads the folder that the settings name.
    pub fn load(settings: &Settings) -> Result<Self, SecurityError> {
        match &settings.security.dir {
            Some(dir) => {
                let dir = PathBuf::from(dir);
                let secrets = mizuya_pki::read(&dir, &NODE_FILES).and_then(|files| Secrets::new(&files));
                let secrets = ArcSwap::from_pointee(secrets.map_err(SecurityError::in_folder(&dir))?);
                Ok(Self::Mutual { dir, secrets })
            }
            None if settings.security.insecure => Ok(Self::Insecure),
            None => Err(SecurityError::NotConfigured),
        }
    }

    /// Returns the newest valid secrets, or `None` for plain TCP and UDP.
    pub fn secrets(&self) -> Option<Arc<Secrets>> {
        let Self::Mutual { secrets, .. } = self else { return None };
        Some(secrets.load_full())
    }

    /// Starts TLS on a connection to the member with this name, unless the cluster is insecure.
    pub(crate) async fn secure(&self, socket: TcpStream, name: &str) -> io::Result<Socket> {
        let socket = MeteredSocket::trusted(socket);
        let Some(secrets) = self.secrets() else { return Ok(Either::Right(socket)) };
        let host = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let socket = TlsConnector::from(secrets.client.clone()).connect(host, unbuffered(socket)).await?;
        Ok(Either::Left(TlsStream::from(socket)))
    }

    /// Returns the hash seed that all members share (rule T8, fixed settings). In an insecure cluster, anyone can
    /// compute it.
    pub(crate) fn hash_seed(&self, settings: &Settings) -> Result<u64, SecurityError> {
        let secret = match (self, settings.hash_seed) {
            (_, Some(seed)) => return Ok(seed),
            (Self::Mutual { dir, .. }, None) => {
                let files = mizuya_pki::read(dir, &[HASH_SEED]).map_err(SecurityError::in_folder(dir))?;
                // A copy that gained a BOM or CRLF on its way to one machine must give the same seed as the original.
                let as_created = |file: Vec<u8>| gossip::parse(&file).map_or(file, |keys| gossip::encode(&keys));
                files.into_iter().map(|(name, file)| (name, as_created(file))).collect()
            }
            (Self::Insecure, None) => Files::new(),
        };
        let digest = Sha256::new().chain_update(mizuya_pki::fingerprint(&secret, &[HASH_SEED]));
        let digest = digest.chain_update(&settings.cluster_name).finalize();
        Ok(digest.iter().take(8).fold(0, |seed, byte| seed << 8 | u64::from(*byte)))
    }

    /// Reloads the files when they change. While they are invalid, the previous secrets stay in use.
    pub(crate) async fn follow_files(self: Arc<Self>) {
        let Self::Mutual { dir, secrets } = &*self else { return std::future::pending().await };
        let mut reported = String::new();
        loop {
            sleep(RELOAD_INTERVAL).await;
            let reloaded = mizuya_pki::read(dir, &NODE_FILES).and_then(|files| {
                if mizuya_pki::fingerprint(&files, &NODE_FILES) != secrets.load().fingerprint {
                    secrets.store(Arc::new(Secrets::new(&files)?));
                    tracing::info!("reloaded the peer port's certificates and keys");
                }
                Ok(())
            });
            let error = reloaded.err().map_or_default(|error| error.to_string());
            if error != reported && !error.is_empty() {
                tracing::warn!(error, "the new files in security.dir cannot be used; keeping the previous ones");
            }
            reported = error;
        }
    }
}

impl Secrets {
    fn new(files: &Files) -> Result<Self, mizuya_pki::Error> {
        let expiry = |name| Ok::<_, mizuya_pki::Error>(Certificate::first(file(files, name)?, name)?.expires_at);
        let mut server = tls::server(files, ClientCertificates::Optional)?;
        server.alpn_protocols.push(b"h2".to_vec());
        Ok(Self {
            server: Arc::new(server),
            client: Arc::new(tls::mutual_client(files)?),
            gossip_keys: gossip::parse(file(files, GOSSIP_KEY)?)?,
            fingerprint: mizuya_pki::fingerprint(files, &NODE_FILES),
            expires_at: expiry(CERTIFICATE)?,
            authority_expires_at: expiry(CA_CERTIFICATE)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{init_secrets::init, *};

    #[test]
    fn only_members_of_a_cluster_know_its_hash_seed() {
        let seed_of = |dir: &Path| {
            let settings = settings(Some(dir), false);
            Security::load(&settings).unwrap().hash_seed(&settings).unwrap()
        };
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        init(dir.path(), &[]).unwrap();
        init(other.path(), &[]).unwrap();
        let seed = seed_of(dir.path());
        assert_ne!(seed, seed_of(other.path()), "another cluster of the same name");
        // The seed survives a new member certificate and a new gossip key.
        fs::remove_file(dir.path().join(GOSSIP_KEY)).unwrap();
        init(dir.path(), &["b".to_owned()]).unwrap();
        assert_eq!(seed, seed_of(dir.path()));
        let file = dir.path().join(HASH_SEED);
        fs::write(&file, format!("\u{feff}{}\r\n", fs::read_to_string(&file).unwrap().trim())).unwrap();
        assert_eq!(seed, seed_of(dir.path()), "a copy that was saved on Windows");
    }

    fn settings(dir: Option<&Path>, insecure: bool) -> Settings {
        let mut settings = Settings::default();
        settings.security.dir = dir.map(|dir| dir.to_string_lossy().into_owned());
        settings.security.insecure = insecure;
        settings
    }

    #[test]
    fn without_secrets_a_node_refuses_to_start_and_says_how_to_create_them() {
        let error = Security::load(&settings(None, false)).err().unwrap().to_string();
        assert!(error.contains("mizuya-node init-secrets DIR"), "{error}");
        assert!(Security::load(&settings(None, true)).unwrap().secrets().is_none());
        let dir = tempfile::tempdir().unwrap();
        let error = Security::load(&settings(Some(dir.path()), false)).err().unwrap().to_string();
        assert!(error.contains("ca.crt") && error.contains("init-secrets"), "{error}");
    }

    #[test]
    fn a_second_run_keeps_the_authority_and_the_gossip_key() {
        let dir = tempfile::tempdir().unwrap();
        let first = init(dir.path(), &["a".to_owned()]).unwrap();
        assert_eq!(first.len(), 6);
        let read = |name: &str| fs::read(dir.path().join(name)).unwrap();
        let before = (read("ca.crt"), read("gossip.key"), read("tls.crt"));
        assert_eq!(init(dir.path(), &["b".to_owned()]).unwrap().len(), 2);
        assert_eq!((&before.0, &before.1), (&read("ca.crt"), &read("gossip.key")));
        assert_ne!(before.2, read("tls.crt"));
        let mode = std::os::unix::fs::MetadataExt::mode(&fs::metadata(dir.path().join("tls.key")).unwrap());
        assert_eq!(mode & 0o777, 0o600);
        assert!(Security::load(&settings(Some(dir.path()), false)).unwrap().secrets().is_some());
    }

    #[test]
    fn a_file_that_is_no_certificate_or_another_key_is_named_in_the_error() {
        let dir = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        init(dir.path(), &[]).unwrap();
        init(other.path(), &[]).unwrap();
        let refused = || Security::load(&settings(Some(dir.path()), false)).err().unwrap().to_string();
        fs::copy(other.path().join("tls.key"), dir.path().join("tls.key")).unwrap();
        let error = refused();
        assert!(error.contains("tls.key") && error.contains("init-secrets"), "{error}");
        for file in ["ca.crt", "tls.crt", "tls.key"] {
            init(dir.path(), &[]).unwrap();
            let path = dir.path().join(file);
            let kept = fs::read(&path).unwrap();
            fs::write(&path, "no certificate").unwrap();
            let error = refused();
            assert!(error.contains(file) && error.contains("init-secrets"), "{error}");
            fs::write(&path, kept).unwrap();
        }
    }
}

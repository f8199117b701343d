//! Warms other caches, such as in another region, by sending them the keys that were loaded here. They get no values:
//! each loads the rows from its own database, through `PREFETCH`. Prefetched keys are not passed on, so two caches may
//! warm each other.

use std::{fs, io, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use mizuya_settings::credentials::{Files, without_backups};
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, IntoConnectionInfo, RedisResult, TlsCertificates,
    aio::MultiplexedConnection,
};
use tokio::{
    sync::broadcast::{self, error::RecvError},
    time::sleep,
};

use crate::shared::Shared;

/// Maximum backlog per cache. Beyond it the oldest keys are dropped, and loaded there on demand.
const MAX_WAITING_KEYS: usize = 4096;
/// Longer keys are not sent.
const MAX_KEY_BYTES: usize = 1 << 10;
const MAX_KEYS_PER_COMMAND: usize = 256;
/// Timeout for connecting and for `PREFETCH`. Longer than the other cache waits for its database.
const TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
const CA_FILE: &str = "ca.crt";

/// Queues a loaded key for the caches to warm, if there are any.
pub(crate) fn announce(shared: &Shared, key: &Bytes) {
    if let Some(sender) = shared.stored_keys.lock().as_ref().filter(|_| key.len() <= MAX_KEY_BYTES) {
        // Fails only if there is no usable address, and so no receiver.
        let _ = sender.send(key.clone());
    }
}

/// Warms the caches in the address folder, and reloads the folder when it changes. Never returns.
pub(crate) async fn run(shared: &Shared) {
    let mut settings = shared.settings.subscribe();
    loop {
        let _ = settings.wait_for(|loads| loads.as_ref().is_some_and(|loads| loads.warm_caches_dir.is_some())).await;
        let files = current_files(shared);
        if let Err(error) = &files {
            tracing::warn!(error, "cannot warm other caches: the folder with their addresses is unreadable");
        }
        let sender = broadcast::Sender::new(MAX_WAITING_KEYS);
        let authorities = files.as_ref().ok().and_then(|files| files.get(CA_FILE));
        let addresses = files.iter().flat_map(without_backups).filter(|(name, _)| *name != CA_FILE);
        let caches = addresses.filter_map(|(name, address)| OtherCache::new(name, address, authorities));
        let warming = join_all(caches.map(|cache| cache.warm(shared, sender.subscribe())));
        *shared.stored_keys.lock() = Some(sender);
        let until_changed = async {
            while current_files(shared) == files {
                sleep(RELOAD_INTERVAL).await;
            }
            // This ends `warming`.
            *shared.stored_keys.lock() = None;
        };
        futures::future::join(warming, until_changed).await;
    }
}

fn current_files(shared: &Shared) -> Result<Files, String> {
    let folder = shared.settings.borrow().as_ref().and_then(|loads| loads.warm_caches_dir.clone());
    read_files(&folder.ok_or("no folder is configured")?).map_err(|error| error.to_string())
}

fn read_files(folder: &str) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // Kubernetes keeps the versions of a mounted Secret in folders that begin with a dot.
        if !name.starts_with('.') && path.is_file() {
            files.insert(name, fs::read(&path)?);
        }
    }
    Ok(files)
}

struct OtherCache {
    /// The name of the cache's address file, for the log. The address itself may contain a password.
    name: String,
    client: Client,
    connection: Option<MultiplexedConnection>,
}

impl OtherCache {
    /// Returns `None`, and logs why, if the address is unusable.
    fn new(name: &str, address: &[u8], authorities: Option<&Vec<u8>>) -> Option<Self> {
        mizuya_pki::tls::install_provider();
        let client = mizuya_text::decode_lossy(address).trim().into_connection_info().and_then(|info| {
            if matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
                let root_cert = authorities.map(|pem| mizuya_text::decode_lossy(pem).into_owned().into_bytes());
                Client::build_with_tls(info, TlsCertificates { client_tls: None, root_cert })
            } else {
                Client::open(info)
            }
        });
        let report = |error: &redis::RedisError| {
            let kind = error.category();
            tracing::error!(
                name,
                kind,
                "cannot warm another cache; write its address as rediss://user:password@host:port"
            );
        };
        Some(Self { name: name.to_owned(), client: client.inspect_err(report).ok()?, connection: None })
    }

    /// Sends keys to the other cache until the channel closes.
    async fn warm(mut self, shared: &Shared, mut stored: broadcast::Receiver<Bytes>) {
        let mut has_failed = false;
        loop {
            let mut keys = match stored.recv().await {
                Ok(key) if !stored.is_closed() => vec![key],
                Err(RecvError::Lagged(_)) => continue,
                Ok(_) | Err(RecvError::Closed) => return,
            };
            keys.extend(std::iter::from_fn(|| stored.try_recv().ok()).take(MAX_KEYS_PER_COMMAND - 1));
            let result = self.prefetch(&keys).await;
            match &result {
                Err(error) if !has_failed => tracing::warn!(%error, name = self.name, "cannot warm another cache"),
                Ok(()) if has_failed => tracing::info!(name = self.name, "resumed warming the other cache"),
                _ => {}
            }
            has_failed = result.is_err();
            if has_failed {
                sleep(PAUSE_AFTER_ERROR).await;
            } else {
                shared.counters.totals.lock().warmed_keys += keys.len() as u64;
            }
        }
    }

    async fn prefetch(&mut self, keys: &[Bytes]) -> RedisResult<()> {
        let mut command = redis::cmd("PREFETCH");
        command.arg(keys.iter().map(|key| &key[..]).collect::<Vec<_>>());
        // Retry once on a new connection, because nodes close connections when they restart or rebalance.
        if let Some(connection) = &mut self.connection {
            match command.exec_async(connection).await {
                Err(error) if error.is_io_error() => self.connection = None,
                result => return result,
            }
        }
        let config =
            AsyncConnectionConfig::new().set_connection_timeout(Some(TIMEOUT)).set_response_timeout(Some(TIMEOUT));
        let connection = self.client.get_multiplexed_async_connection_with_config(&config).await?;
        command.exec_async(self.connection.insert(connection)).await
    }
}

//! A client's connection to a cluster: retries, reconnects, and falling back to a local cache.
//!
//! One reachable node is enough. When there is none, a small in-process cache takes over to protect the database, and a
//! background task reconnects. Before the cluster is used again, that task deletes the keys that this process wrote
//! during the outage.

use std::{collections::BTreeSet, convert::Infallible, io, sync::Arc, time::Duration};

use futures::{FutureExt, future::select_ok};
use mizuya_settings::Settings;
use mizuya_store::commands::MAX_KEY_BYTES;
use parking_lot::Mutex;
use redis::{
    AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo, ProtocolVersion, RedisError, RedisResult, Value,
    aio::MultiplexedConnection, cmd, io::tcp::TcpSettings,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{interface::CacheError, near_cache::NearCache, single::Single};

/// Timeout for connecting. Longer than a node delays a command during a failover.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the cluster may be unreachable before the fallback cache takes over.
const FALL_BACK_AFTER: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of each read attempt, after which the client reconnects. The timeouts grow, so that a hung node is noticed
/// quickly but a large value can still arrive over a slow network.
const READ_TIMEOUTS: [Duration; 3] = [CONNECT_TIMEOUT, Duration::from_secs(6), RESPONSE_TIMEOUT];
/// Writes get the full timeout, because they may wait for a slow replica.
const WRITE_TIMEOUTS: [Duration; 3] = [RESPONSE_TIMEOUT; 3];
/// `TCP_USER_TIMEOUT`: the kernel closes a connection whose data stays unacknowledged for this long.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between pings while a near cache is in use. Near cache hits would not notice a hung node that no longer
/// sends invalidations.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between connection attempts.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum total size of the keys written during an outage, in bytes. Above it, keys in the cluster are invalidated by
/// prefix on reconnect.
const MAX_CHANGED: usize = 16 << 20;
const KEYS_IN_ONE_DELETION: usize = 1000;
/// A node refuses a request that is too large for its memory, and would refuse it again after each reconnect.
const BYTES_IN_ONE_DELETION: usize = 256 << 10;

/// The connection to the cluster. Every method that sends a command returns `None` while no node is reachable.
pub(crate) struct Connection {
    clients: Vec<Client>,
    state: watch::Sender<ConnectionState>,
    /// Wakes the background task to reconnect.
    broken: Notify,
    /// The fallback cache, used while no node is reachable.
    pub(crate) local: Single,
    pub(crate) near: Option<Arc<NearCache>>,
    /// Keys that were written while no node was reachable.
    changed: Mutex<ChangedKeys>,
}

#[derive(Clone)]
enum ConnectionState {
    Connecting,
    Connected {
        /// Increases with each reconnect, so that a late error can't mark a newer connection as broken.
        number: u64,
        connection: MultiplexedConnection,
    },
    /// No node is reachable, and the fallback cache is in use.
    Away,
    Closed,
}

#[derive(Default)]
struct ChangedKeys {
    keys: BTreeSet<String>,
    bytes: usize,
    /// The first bytes of the keys that didn't fit.
    initials: BTreeSet<u8>,
}

impl ChangedKeys {
    fn add(&mut self, key: &str) {
        // A longer key can't exist in the cluster.
        if key.len() > MAX_KEY_BYTES {
            return;
        }
        match key.bytes().next() {
            Some(initial) if self.bytes > MAX_CHANGED => self.initials.extend([initial]),
            _ if self.keys.insert(key.to_owned()) => self.bytes += key.len(),
            _ => {}
        }
    }

    /// Deletes the keys in the cluster. `NOPERM` is ignored: a user who may not delete a key could not have written it
    /// either.
    async fn delete(&self, connection: &mut MultiplexedConnection) -> RedisResult<()> {
        let refused = |deleted: RedisResult<()>| match deleted {
            Err(error) if !is_forbidden(&error) => Err(error),
            deleted => Ok(deleted.is_err()),
        };
        if self.bytes > MAX_CHANGED && !refused(cmd("INVALIDATEPREFIX").arg("").exec_async(connection).await)? {
            return Ok(());
        }
        // The empty prefix needs the permission for `FLUSHALL`.
        for initial in &self.initials {
            refused(cmd("INVALIDATEPREFIX").arg(&[*initial][..]).exec_async(connection).await)?;
        }
        let keys: Vec<&String> = self.keys.iter().collect();
        let longest = keys.iter().map(|key| key.len()).max().unwrap_or_default();
        for keys in keys.chunks((BYTES_IN_ONE_DELETION / longest.max(1)).clamp(1, KEYS_IN_ONE_DELETION)) {
            if refused(cmd("DEL").arg(keys).exec_async(connection).await)? {
                for key in keys {
                    refused(cmd("DEL").arg(key).exec_async(connection).await)?;
                }
            }
        }
        Ok(())
    }
}

impl Connection {
    /// Validates the addresses without connecting. [`Connection::stay_connected`] connects.
    pub(crate) fn new(settings: &Settings) -> RedisResult<Self> {
        mizuya_pki::tls::install_provider();
        let tcp = TcpSettings::default().set_nodelay(true);
        #[cfg(target_os = "linux")]
        let tcp = tcp.set_user_timeout(USER_TIMEOUT);
        let client = |address: &String| {
            let url = if address.contains("://") { address.clone() } else { format!("redis://{address}") };
            let connection = url.into_connection_info()?.set_tcp_settings(tcp.clone());
            if settings.near_cache_size.is_none() {
                return Client::open(connection);
            }
            let resp3 = connection.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
            Client::open(connection.set_redis_settings(resp3))
        };
        Ok(Self {
            clients: settings.addresses.iter().map(client).collect::<RedisResult<_>>()?,
            state: watch::Sender::new(ConnectionState::Connecting),
            broken: Notify::new(),
            local: Single::new(settings),
            near: settings.near_cache_size.map(|bytes| Arc::new(NearCache::new(bytes))),
            changed: Mutex::default(),
        })
    }

    pub(crate) async fn read(&self, command: &Cmd) -> Result<Option<Value>, CacheError> {
        self.send(command, command, READ_TIMEOUTS).await
    }

    /// Sends a write that is safe to repeat.
    pub(crate) async fn write(&self, command: &Cmd) -> Result<Option<Value>, CacheError> {
        self.send(command, command, WRITE_TIMEOUTS).await
    }

    /// Sends a command that modifies a key. A resent value could overwrite a newer one, so a retry deletes the key
    /// instead: a miss is always safe.
    pub(crate) async fn change(&self, command: &Cmd, key: &str) -> Result<Option<Value>, CacheError> {
        loop {
            if let Some(reply) = self.send(command, cmd("DEL").arg(key), WRITE_TIMEOUTS).await? {
                return Ok(Some(reply));
            }
            let mut changed = self.changed.lock();
            if matches!(*self.state.borrow(), ConnectionState::Away) {
                changed.add(key);
                return Ok(None);
            }
        }
    }

    pub(crate) fn close(&self) {
        self.state.send_replace(ConnectionState::Closed);
        self.near.iter().for_each(|near| near.clear());
    }

    /// Makes one attempt per timeout. The first attempt sends `first`, later attempts send `retry`.
    async fn send(&self, first: &Cmd, retry: &Cmd, timeouts: [Duration; 3]) -> Result<Option<Value>, CacheError> {
        let mut command = first;
        let mut failure = CacheError::Closed;
        for limit in timeouts {
            let (number, mut connection) = match self.state().await {
                ConnectionState::Connected { number, connection } => (number, connection),
                ConnectionState::Away | ConnectionState::Connecting => return Ok(None),
                ConnectionState::Closed => return Err(CacheError::Closed),
            };
            let error = match timeout(limit, command.query_async(&mut connection)).await {
                Ok(Ok(reply)) => return Ok(Some(reply)),
                Ok(Err(error)) => error,
                Err(_) => io::Error::from(io::ErrorKind::TimedOut).into(),
            };
            failure = match server_error(&error) {
                Some(reply) if !is_unavailable(&reply) => return Err(CacheError::from_reply(reply)),
                Some(reply) => CacheError::from_reply(reply),
                None => CacheError::Unavailable(format!("the connection to the cache failed: {error}")),
            };
            self.mark_broken(number);
            command = retry;
        }
        Err(failure)
    }

    /// Returns the state, waiting while it is `Connecting`.
    async fn state(&self) -> ConnectionState {
        let mut state = self.state.subscribe();
        let known = state.wait_for(|state| !matches!(state, ConnectionState::Connecting)).await;
        // This can't fail, because `self` owns the sender.
        known.map_or(ConnectionState::Closed, |state| state.clone())
    }

    /// Clears the near cache and triggers a reconnect, unless the connection with this number was already replaced.
    fn mark_broken(&self, connection: u64) {
        let was_in_use = self.state.send_if_modified(|state| {
            let is_it = matches!(state, ConnectionState::Connected { number, .. } if *number == connection);
            if is_it {
                *state = ConnectionState::Connecting;
            }
            is_it
        });
        if was_in_use {
            self.near.iter().for_each(|near| near.clear());
            self.broken.notify_one();
        }
    }

    /// Switches to `next`, unless the cache is closed. Returns whether the previous state was `Away`.
    fn enter(&self, next: ConnectionState) -> bool {
        let mut was_away = false;
        self.state.send_if_modified(|state| {
            was_away = matches!(state, ConnectionState::Away);
            let is_open = !matches!(state, ConnectionState::Closed);
            if is_open {
                *state = next;
            }
            is_open
        });
        was_away
    }

    /// Connects, reconnects after failures, and switches to the fallback cache during an outage. Never returns.
    pub(crate) async fn stay_connected(self: Arc<Self>) {
        let mut number = 0;
        let mut tried_since = Instant::now();
        loop {
            let connected = match self.connect().await {
                Ok(connection) => self.return_to(connection, number).await,
                Err(error) => Err(error),
            };
            match connected {
                Ok(()) => {
                    self.wait_until_broken(number).await;
                    number += 1;
                    tried_since = Instant::now();
                }
                Err(error) => {
                    if tried_since.elapsed() >= FALL_BACK_AFTER && !self.enter(ConnectionState::Away) {
                        tracing::warn!(%error, "no cache node is reachable; falling back to a small in-process cache");
                    }
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn wait_until_broken(&self, number: u64) {
        if self.near.is_none() {
            return self.broken.notified().await;
        }
        while timeout(CHECK_INTERVAL, self.broken.notified()).await.is_err() {
            let ConnectionState::Connected { mut connection, .. } = self.state.borrow().clone() else { continue };
            let pong = timeout(CONNECT_TIMEOUT, cmd("PING").exec_async(&mut connection)).await;
            if !pong.is_ok_and(|pong| pong.err().is_none_or(|error| is_forbidden(&error))) {
                self.mark_broken(number);
            }
        }
    }

    /// Connects to the node that answers first.
    async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let mut config = AsyncConnectionConfig::new().set_response_timeout(Some(RESPONSE_TIMEOUT));
        if let Some(near) = self.near.clone() {
            config = config.set_push_sender(move |push| {
                near.receive(&push);
                Ok::<(), Infallible>(())
            });
        }
        let connect = |client: &Client| {
            let client = client.clone();
            let config = config.clone();
            async move {
                let connected = async {
                    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
                    check_can_serve(&mut connection).await?;
                    if self.near.is_some() {
                        cmd("CLIENT").arg(&["TRACKING", "ON"]).exec_async(&mut connection).await?;
                    }
                    RedisResult::Ok(connection)
                };
                timeout(CONNECT_TIMEOUT, connected).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
            }
            .boxed()
        };
        Ok(select_ok(self.clients.iter().map(connect)).await?.0)
    }

    /// Deletes the keys that were written during the outage, then switches to the new connection.
    async fn return_to(&self, mut connection: MultiplexedConnection, number: u64) -> RedisResult<()> {
        loop {
            let changed = std::mem::take(&mut *self.changed.lock());
            if let Err(error) = changed.delete(&mut connection).await {
                // Keep the keys for the next connection.
                let mut later = self.changed.lock();
                changed.keys.iter().for_each(|key| later.add(key));
                later.initials.extend(changed.initials);
                return Err(error);
            }
            let changed = self.changed.lock();
            // Leaving `Away` under the lock makes concurrent writers wait until the remaining keys are deleted too.
            if self.enter(ConnectionState::Connecting) {
                tracing::info!("the cache is reachable again");
            }
            if changed.keys.is_empty() {
                self.local.clear();
                self.enter(ConnectionState::Connected { number, connection });
                return Ok(());
            }
        }
    }
}

/// Checks that the node can serve keys. `NOPERM` for the probe key counts as success.
async fn check_can_serve(connection: &mut MultiplexedConnection) -> RedisResult<()> {
    match cmd("EXISTS").arg("mizuya").exec_async(connection).await {
        Err(error) if is_forbidden(&error) => Ok(()),
        answered => answered,
    }
}

fn is_forbidden(error: &RedisError) -> bool {
    error.code() == Some("NOPERM")
}

/// Whether the error is specific to this node, so that another node may succeed.
fn is_unavailable(reply: &str) -> bool {
    ["CLUSTERQUORUM", "LOADING", "UNAVAILABLE"].iter().any(|code| reply.starts_with(code))
}

/// Returns the server's error reply, if the error is one.
fn server_error(error: &RedisError) -> Option<String> {
    Some(format!("{} {}", error.code()?, error.detail().unwrap_or_default()))
}

//! Executes the storage commands of the HTTP cache on the cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};
use mizuya_cluster::Standing;
use mizuya_http_cache::{Cluster, Comparison, Storage, StorageResult, Unavailable};
use mizuya_session::pulse::Pulse;
use mizuya_settings::Mode;
use mizuya_store::{
    commands::{command_table::CommandId, decode_fetched, was_lease_valid},
    resp::Reply,
};
use mizuya_wire::fill::{Fetched, LeaseCommand, encode_fetch};
use tokio::{runtime::Handle, time::sleep};

use crate::{
    engine::{Engine, local_client::LocalClient, now},
    threads::start_pulse,
};

/// For this long after the node has lost its lease, commands wait for it to return. Most losses are that short, and
/// must not turn all hits into requests to the origin.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Poll interval of a late write.
const LEASE_CHECK: Duration = Duration::from_millis(20);
/// The value of `lease_lost_at` while the node has its lease.
const HAS_LEASE: u64 = u64::MAX;

pub(super) struct ClusterStorage {
    engine: Arc<Engine>,
    client: LocalClient,
    pulse: Arc<Pulse>,
    /// When a request first found this node without a lease, in milliseconds of the engine's clock.
    lease_lost_at: AtomicU64,
}

impl ClusterStorage {
    /// Must be called in a Tokio runtime.
    pub(super) fn new(engine: Arc<Engine>) -> Self {
        let pulse = start_pulse(&Handle::current());
        Self { client: LocalClient::new(engine.clone()), pulse, engine, lease_lost_at: AtomicU64::new(HAS_LEASE) }
    }

    /// Fails during an outage, when the node would queue a command for seconds.
    fn available_client(&self) -> Result<&LocalClient, Unavailable> {
        self.is_available().then_some(&self.client).ok_or(Unavailable)
    }

    async fn call(&self, command: CommandId, args: &[&[u8]]) -> Result<Reply, Unavailable> {
        checked(self.available_client()?.call(command, args).await)
    }

    async fn call_encoded(&self, words: &[Bytes]) -> Result<Reply, Unavailable> {
        checked(self.available_client()?.call_encoded(words).await)
    }

    fn is_disabled(&self) -> bool {
        self.engine.settings().mode == Mode::Disabled
    }
}

fn checked(reply: Reply) -> Result<Reply, Unavailable> {
    let Reply::Error(error) = reply else { return Ok(reply) };
    tracing::debug!(%error, "a command of the HTTP cache has failed");
    Err(Unavailable)
}

fn milliseconds(time: Duration) -> Vec<u8> {
    time.as_millis().max(1).to_string().into_bytes()
}

impl Storage for ClusterStorage {
    fn get(&self, key: Bytes) -> StorageResult<'_, Option<Bytes>> {
        async move {
            Ok(if let Reply::Bulk(value) = self.call(CommandId::Get, &[&key]).await? { Some(value) } else { None })
        }
        .boxed()
    }

    fn set(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        async move { self.call(CommandId::Psetex, &[&key, &milliseconds(ttl), &value]).await.map(drop) }.boxed()
    }

    fn set_if_absent(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        async move { Ok(self.call(CommandId::Set, &[&key, &value, b"NX", b"PX", &milliseconds(ttl)]).await? != Reply::Nil) }
            .boxed()
    }

    fn set_if_present(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        async move { Ok(self.call(CommandId::Set, &[&key, &value, b"XX", b"PX", &milliseconds(ttl)]).await? != Reply::Nil) }
            .boxed()
    }

    fn expire(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        async move { self.call(CommandId::Pexpire, &[&key, &milliseconds(ttl)]).await.map(drop) }.boxed()
    }

    fn prolong(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        async move { self.call(CommandId::Pexpire, &[&key, &milliseconds(ttl), b"GT"]).await.map(drop) }.boxed()
    }

    fn delete(&self, key: Bytes) -> StorageResult<'_, ()> {
        async move { self.call(CommandId::Del, &[&key]).await.map(drop) }.boxed()
    }

    fn undeleted_for(&self, key: Bytes) -> StorageResult<'_, Duration> {
        async move {
            let map = self.engine.settings().dmap_name.as_bytes();
            let window = self.engine.node().protection().rules().fill_window(map, &key);
            self.prolong(key.clone(), 2 * window).await?;
            let Reply::Integer(left @ 0..) = self.call(CommandId::Pttl, &[&key]).await? else {
                return Ok(Duration::ZERO);
            };
            Ok(window.checked_sub(Duration::from_millis(left.unsigned_abs())).unwrap_or(window))
        }
        .boxed()
    }

    fn fetch(&self, key: Bytes, lease: Duration) -> StorageResult<'_, Fetched> {
        async move {
            if self.is_disabled() {
                // Without a token nothing is cached, not even in the fallback cache.
                return Ok(Fetched::Refresh { old: None, token: None });
            }
            let reply = self.call_encoded(&encode_fetch(&key, lease)).await?;
            match decode_fetched(&reply) {
                // The partition can't be written, for example without a write quorum.
                Some(Fetched::Refresh { token: None, .. }) | None => Err(Unavailable),
                Some(fetched) => Ok(fetched),
            }
        }
        .boxed()
    }

    fn use_lease(&self, key: Bytes, token: Bytes, command: LeaseCommand) -> StorageResult<'_, bool> {
        async move { Ok(was_lease_valid(&self.call_encoded(&command.encode(&key, &token)).await?)) }.boxed()
    }

    fn max_value(&self) -> usize {
        self.engine.node().max_value()
    }
}

impl Cluster for ClusterStorage {
    fn is_available(&self) -> bool {
        let now = self.engine.clock().now;
        if self.is_disabled() || self.engine.node().has_lease(now) {
            // Reading first keeps the cache line shared between threads.
            if self.lease_lost_at.load(Ordering::Relaxed) != HAS_LEASE {
                self.lease_lost_at.store(HAS_LEASE, Ordering::Relaxed);
            }
            return true;
        }
        let lost_at = self.lease_lost_at.fetch_min(now.0, Ordering::Relaxed);
        Duration::from_millis(now.0.saturating_sub(lost_at)) < GRACE_PERIOD
    }

    fn is_too_late(&self) -> BoxFuture<'_, bool> {
        async move {
            let Some(standstill) = self.pulse.recent_standstill(now()) else { return false };
            let held_until = now() + GRACE_PERIOD;
            loop {
                sleep(LEASE_CHECK).await;
                match self.engine.node().reports().standing(standstill.began, now()) {
                    Standing::Unknown if now() < held_until => {}
                    standing => return standing != Standing::Member,
                }
            }
        }
        .boxed()
    }

    fn invalidate_prefix(&self, prefix: Bytes) -> StorageResult<'_, ()> {
        async move { checked(self.client.invalidate_prefix(&prefix).await).map(drop) }.boxed()
    }

    fn nodes(&self) -> usize {
        match self.engine.node().members() {
            // A node that has not joined yet must not take the whole limit for itself.
            0 => self.engine.settings().peers.len(),
            members => members,
        }
    }

    fn count_comparison(&self, comparison: Comparison) {
        self.engine.node().protection().count_sample(comparison == Comparison::Equal);
    }
}

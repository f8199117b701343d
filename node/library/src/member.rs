//! Mode `ha`: this process is a member of a cluster.
//!
//! Each call becomes a command whose entry in the command table is known at compile time, and whose arguments are the
//! caller's bytes. Only a TTL is formatted as text, because the command may be forwarded to another member.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{join_all, ready},
};
use mizuya_node::{
    engine::{Engine, local_client::LocalClient},
    process::{
        listeners::Listeners,
        own_address,
        server::{Server, StartError, StartOptions},
        shutdown,
    },
};
use mizuya_settings::Settings;
use mizuya_store::{
    commands::{command_table::CommandId, decode_fetched, was_lease_valid},
    resp::Reply,
};
use mizuya_wire::fill::{Fetched, LeaseCommand, encode_fetch};
use parking_lot::Mutex;

use crate::{
    interface::{Cache, CacheError, CacheFuture, Item, Stats},
    local_leases::check_key,
};

const POISONED: &str = "the node has stopped after a panic; close this cache, and open a new one";

pub(crate) struct Member {
    engine: Arc<Engine>,
    /// `None` after [`Cache::close`].
    server: Mutex<Option<Server>>,
    client: LocalClient,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").field("name", &self.engine.identity().name).finish_non_exhaustive()
    }
}

impl Member {
    pub(crate) async fn start(mut settings: Settings) -> Result<Self, StartError> {
        own_address::remove_from_peers(&mut settings).await;
        settings.check_pair()?;
        let listeners = Listeners::bind_embedded(&settings).await?;
        let server = Server::start(StartOptions::embedded(settings), listeners)?;
        let engine = server.engine().clone();
        Ok(Self { client: LocalClient::new(engine.clone()), engine, server: Mutex::new(Some(server)) })
    }

    fn check_open(&self) -> Result<(), CacheError> {
        if self.server.lock().is_none() { Err(CacheError::Closed) } else { Ok(()) }
    }

    fn check_running(&self) -> Result<(), CacheError> {
        self.check_open()?;
        if self.engine.poison().is_set() { Err(CacheError::Unavailable(POISONED.to_owned())) } else { Ok(()) }
    }

    /// Executes a command whose first argument is its only key.
    async fn call(&self, command: CommandId, args: &[&[u8]]) -> Result<Reply, CacheError> {
        self.checked(args[0], self.client.call(command, args)).await
    }

    async fn call_encoded(&self, words: &[Bytes]) -> Result<Reply, CacheError> {
        self.checked(&words[1], self.client.call_encoded(words)).await
    }

    async fn checked(&self, key: &[u8], call: impl Future<Output = Reply>) -> Result<Reply, CacheError> {
        self.check_running()?;
        check_key(key)?;
        match call.await {
            _ if self.engine.poison().is_set() => Err(CacheError::Unknown(POISONED.to_owned())),
            Reply::Error(error) => self.check_open().and(Err(CacheError::from_reply(error.to_string()))),
            reply => Ok(reply),
        }
    }
}

impl Cache for Member {
    fn get<'a>(&'a self, key: &'a str) -> CacheFuture<'a, Bytes> {
        async move {
            match self.call(CommandId::Get, &[key.as_bytes()]).await? {
                Reply::Bulk(value) => Ok(value),
                Reply::Nil => Err(CacheError::NotFound),
                reply => Err(CacheError::unexpected(&reply)),
            }
        }
        .boxed()
    }

    fn set_with_ttl<'a>(&'a self, key: &'a str, value: Bytes, ttl: Duration) -> CacheFuture<'a, ()> {
        async move {
            if ttl.is_zero() {
                return self.call(CommandId::Set, &[key.as_bytes(), &value]).await.map(drop);
            }
            let milliseconds = ttl.as_millis().max(1).to_string();
            self.call(CommandId::Psetex, &[key.as_bytes(), milliseconds.as_bytes(), &value]).await.map(drop)
        }
        .boxed()
    }

    fn delete<'a>(&'a self, key: &'a str) -> CacheFuture<'a, ()> {
        async move { self.call(CommandId::Del, &[key.as_bytes()]).await.map(drop) }.boxed()
    }

    fn exists<'a>(&'a self, key: &'a str) -> CacheFuture<'a, bool> {
        async move {
            match self.call(CommandId::Exists, &[key.as_bytes()]).await? {
                Reply::Integer(count) => Ok(count > 0),
                reply => Err(CacheError::unexpected(&reply)),
            }
        }
        .boxed()
    }

    fn get_multi<'a>(&'a self, keys: &'a [String]) -> CacheFuture<'a, Vec<Item>> {
        async move {
            let mut found = Vec::new();
            for (key, got) in keys.iter().zip(join_all(keys.iter().map(|key| self.get(key))).await) {
                match got {
                    Ok(value) => found.push((key.clone(), value)),
                    Err(CacheError::NotFound) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(found)
        }
        .boxed()
    }

    fn fetch<'a>(&'a self, key: &'a str, lease: Duration) -> CacheFuture<'a, Fetched> {
        async move {
            let reply = self.call_encoded(&encode_fetch(key.as_bytes(), lease)).await?;
            decode_fetched(&reply).ok_or_else(|| CacheError::unexpected(&reply))
        }
        .boxed()
    }

    fn use_lease<'a>(&'a self, key: &'a str, token: &'a Bytes, command: LeaseCommand) -> CacheFuture<'a, bool> {
        async move { Ok(was_lease_valid(&self.call_encoded(&command.encode(key.as_bytes(), token)).await?)) }.boxed()
    }

    fn stats(&self) -> CacheFuture<'_, Stats> {
        let status = self.engine.status();
        let members = status.members.iter().filter_map(|member| member.totals);
        let stats = members.fold(Stats::default(), |sum, totals| Stats {
            hits: sum.hits + totals.hits,
            misses: sum.misses + totals.misses,
            key_count: sum.key_count + totals.keys,
            bytes_used: sum.bytes_used + totals.bytes,
            evictions: sum.evictions + totals.evictions,
            timeouts: 0,
        });
        ready(self.check_running().map(|()| stats)).boxed()
    }

    fn ping(&self) -> CacheFuture<'_, ()> {
        ready(self.check_running().and_then(|()| self.engine.ready().map_err(CacheError::Unavailable))).boxed()
    }

    fn close(&self) -> CacheFuture<'_, ()> {
        async move {
            let server = self.server.lock().take();
            if let Some(server) = server {
                if self.engine.poison().is_set() {
                    // A handover would spread the damaged state.
                    server.stop().await;
                } else {
                    shutdown::leave(server, Duration::ZERO).await;
                }
                self.client.close();
            }
            Ok(())
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use mizuya_testkit::{Network, wait_until_async};

    use super::*;

    #[tokio::test]
    async fn a_member_serves_nothing_after_a_panic_and_can_be_closed() {
        let network = Network::default();
        let member = Member::start(network.settings(1, 1)).await.unwrap();
        let set = async || member.set_with_ttl("key", "value".into(), Duration::ZERO).await;
        wait_until_async("the member takes writes", set, Result::is_ok).await.unwrap();
        assert!(catch_unwind(AssertUnwindSafe(|| member.engine.call(|_, _, _, _| panic!("a bug")))).is_err());
        let stopped = CacheError::Unavailable(POISONED.to_owned());
        assert_eq!(member.get("key").await, Err(stopped.clone()));
        assert_eq!(member.ping().await, Err(stopped));
        assert_eq!(member.close().await, Ok(()));
        assert_eq!(member.get("key").await, Err(CacheError::Closed));
    }
}

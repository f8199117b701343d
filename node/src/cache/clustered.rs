//! Mode `ha`: this process is a member of a cluster.
//!
//! Each call becomes a command whose entry in the command table is known at compile time, and whose arguments are the
//! caller's bytes. Only a time to live becomes text, because the command may travel to another member.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt, future::join_all};
use mizuya_store::{commands::command_table::position, resp::Reply};
use mizuya_wire::settings::Settings;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::{Cache, CacheError, Fetched, Outcome, Stats};
use crate::{
    engine::{Engine, local_client::LocalClient},
    process::{
        listeners::Listeners,
        own_address,
        server::{MaxMemorySource, Server, StartError, StartOptions},
        shutdown,
    },
};

/// Positions in the command table.
const GET: usize = position("get");
const SET: usize = position("set");
const PSETEX: usize = position("psetex");
const DEL: usize = position("del");
const EXISTS: usize = position("exists");
const FETCH: usize = position("fetch");
const FILL: usize = position("fill");

pub(super) struct Clustered {
    engine: Arc<Engine>,
    /// None after [`Cache::close`].
    server: Mutex<Option<Server>>,
    client: LocalClient,
}

impl fmt::Debug for Clustered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clustered").field("name", &self.engine.identity().name).finish_non_exhaustive()
    }
}

impl Clustered {
    pub(super) async fn start(mut settings: Settings) -> Result<Self, StartError> {
        own_address::remove_from_peers(&mut settings).await;
        let listeners = Listeners::bind_embedded(&settings).await?;
        let options = StartOptions {
            settings,
            settings_file: None,
            zone: String::new(),
            owns_process: false,
            threads: Some(0),
            log_filter: None,
            max_memory_source: MaxMemorySource::Fixed,
        };
        let server = Server::start(options, listeners)?;
        let engine = server.engine().clone();
        Ok(Self { client: LocalClient::new(engine.clone()), engine, server: Mutex::new(Some(server)) })
    }

    /// As [`LocalClient::call`].
    async fn call(&self, command: usize, args: &[&[u8]]) -> Result<Reply, CacheError> {
        if self.server.lock().is_none() {
            return Err(CacheError::Closed);
        }
        match self.client.call(command, args).await {
            Reply::Error(text) => Err(if self.server.lock().is_none() { CacheError::Closed } else { error_of(text) }),
            reply => Ok(reply),
        }
    }

    /// Without an end if `ttl` is zero.
    async fn store(&self, key: &str, value: &[u8], ttl: Duration) -> Result<(), CacheError> {
        if ttl.is_zero() {
            return self.call(SET, &[key.as_bytes(), value]).await.map(drop);
        }
        let milliseconds = ttl.as_millis().max(1).to_string();
        self.call(PSETEX, &[key.as_bytes(), milliseconds.as_bytes(), value]).await.map(drop)
    }
}

/// The kind of an error follows from its prefix, which is stable.
pub(super) fn error_of(text: String) -> CacheError {
    match text.split(' ').next().unwrap_or_default() {
        "CLUSTERQUORUM" | "WRITEQUORUM" | "READQUORUM" => CacheError::Quorum(text),
        "LOADING" | "UNAVAILABLE" => CacheError::Unavailable(text),
        "OOM" | "OVERLOADED" => CacheError::Full(text),
        "OUTCOMEUNKNOWN" => CacheError::Unknown(text),
        _ => CacheError::Other(text),
    }
}

fn unexpected(reply: &Reply) -> CacheError {
    CacheError::Other(format!("unexpected reply {reply:?}"))
}

impl Cache for Clustered {
    fn get<'a>(&'a self, key: &'a str) -> Outcome<'a, Bytes> {
        async move {
            match self.call(GET, &[key.as_bytes()]).await? {
                Reply::Bulk(value) => Ok(value),
                Reply::Nil => Err(CacheError::NotFound),
                reply => Err(unexpected(&reply)),
            }
        }
        .boxed()
    }

    fn set<'a>(&'a self, key: &'a str, value: Bytes) -> Outcome<'a, ()> {
        self.set_with_ttl(key, value, Duration::ZERO)
    }

    fn set_with_ttl<'a>(&'a self, key: &'a str, value: Bytes, ttl: Duration) -> Outcome<'a, ()> {
        async move { self.store(key, &value, ttl).await }.boxed()
    }

    fn delete<'a>(&'a self, key: &'a str) -> Outcome<'a, ()> {
        async move { self.call(DEL, &[key.as_bytes()]).await.map(drop) }.boxed()
    }

    fn exists<'a>(&'a self, key: &'a str) -> Outcome<'a, bool> {
        async move {
            match self.call(EXISTS, &[key.as_bytes()]).await? {
                Reply::Integer(count) => Ok(count > 0),
                reply => Err(unexpected(&reply)),
            }
        }
        .boxed()
    }

    fn get_multi<'a>(&'a self, keys: &'a [String]) -> Outcome<'a, Vec<(String, Bytes)>> {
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

    fn set_multi_with_ttl(&self, items: Vec<(String, Bytes)>, ttl: Duration) -> Outcome<'_, ()> {
        async move {
            let calls = items.into_iter().map(|(key, value)| async move { self.store(&key, &value, ttl).await });
            join_all(calls).await.into_iter().collect()
        }
        .boxed()
    }

    fn fetch<'a>(&'a self, key: &'a str) -> Outcome<'a, Fetched> {
        async move {
            let reply = match self.call(FETCH, &[key.as_bytes()]).await {
                // The primary runs an earlier version.
                Err(CacheError::Other(text)) if text.starts_with("ERR unknown command") => {
                    return Ok(Fetched::Refresh { old: None, token: None });
                }
                reply => reply?,
            };
            let Reply::Array(parts) = &reply else { return Err(unexpected(&reply)) };
            let bytes = |at: usize| match parts.get(at) {
                Some(Reply::Bulk(bytes)) => Some(bytes.clone()),
                _ => None,
            };
            Fetched::decode([0, 1, 2, 3].map(bytes)).ok_or_else(|| unexpected(&reply))
        }
        .boxed()
    }

    fn fill<'a>(&'a self, key: &'a str, token: &'a Bytes, value: Option<Bytes>, ttl: Duration) -> Outcome<'a, bool> {
        async move {
            let milliseconds = ttl.as_millis().max(1).to_string();
            let mut args: SmallVec<[&[u8]; 6]> = SmallVec::from_slice(&[key.as_bytes(), token]);
            args.push(value.as_deref().unwrap_or_default());
            match value {
                // How long that is remembered is for the cache to decide.
                None => args.push(b"ABSENT"),
                Some(_) if ttl.is_zero() => {}
                Some(_) => args.extend([&b"PX"[..], milliseconds.as_bytes()]),
            }
            Ok(self.call(FILL, &args).await? != Reply::Nil)
        }
        .boxed()
    }

    /// The mark that the database has no value ends at once.
    fn give_up<'a>(&'a self, key: &'a str, token: &'a Bytes) -> Outcome<'a, ()> {
        async move { self.call(FILL, &[key.as_bytes(), token, b"", b"ABSENT", b"PXAT", b"1"]).await.map(drop) }.boxed()
    }

    fn stats(&self) -> Stats {
        let status = self.engine.status();
        let members = status.members.iter().filter_map(|member| member.totals);
        members.fold(Stats::default(), |sum, totals| Stats {
            hits: sum.hits + totals.hits,
            misses: sum.misses + totals.misses,
            key_count: sum.key_count + totals.keys,
            bytes_used: sum.bytes_used + totals.bytes,
            evictions: sum.evictions + totals.evictions,
        })
    }

    fn ping(&self) -> Outcome<'_, ()> {
        async move {
            if self.server.lock().is_none() {
                return Err(CacheError::Closed);
            }
            self.engine.ready().map_err(CacheError::Unavailable)
        }
        .boxed()
    }

    fn close(&self) -> Outcome<'_, ()> {
        async move {
            let server = self.server.lock().take();
            if let Some(server) = server {
                shutdown::leave(server, Duration::ZERO).await;
                self.client.close();
            }
            Ok(())
        }
        .boxed()
    }
}

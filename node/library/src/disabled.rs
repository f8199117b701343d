//! Mode `disabled`: stores nothing, so every read misses. For tests, and to switch caching off.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::ready};
use mizuya_wire::fill::{Fetched, LeaseCommand};

use crate::interface::{Cache, CacheError, CacheFuture, Item, Stats};

#[derive(Debug, Default)]
pub(crate) struct Disabled {
    closed: AtomicBool,
    misses: AtomicU64,
}

impl Disabled {
    fn answer<T: Send + 'static>(&self, value: Result<T, CacheError>) -> CacheFuture<'_, T> {
        let closed = self.closed.load(Ordering::Relaxed);
        ready(if closed { Err(CacheError::Closed) } else { value }).boxed()
    }
}

impl Cache for Disabled {
    fn get<'a>(&'a self, _: &'a str) -> CacheFuture<'a, Bytes> {
        self.misses.fetch_add(1, Ordering::Relaxed);
        self.answer(Err(CacheError::NotFound))
    }

    fn set_with_ttl<'a>(&'a self, _: &'a str, _: Bytes, _: Duration) -> CacheFuture<'a, ()> {
        self.answer(Ok(()))
    }

    fn delete<'a>(&'a self, _: &'a str) -> CacheFuture<'a, ()> {
        self.answer(Ok(()))
    }

    fn exists<'a>(&'a self, _: &'a str) -> CacheFuture<'a, bool> {
        self.answer(Ok(false))
    }

    fn get_multi<'a>(&'a self, keys: &'a [String]) -> CacheFuture<'a, Vec<Item>> {
        self.misses.fetch_add(keys.len() as u64, Ordering::Relaxed);
        self.answer(Ok(Vec::new()))
    }

    fn fetch<'a>(&'a self, _: &'a str, _: Duration) -> CacheFuture<'a, Fetched> {
        self.misses.fetch_add(1, Ordering::Relaxed);
        self.answer(Ok(Fetched::Refresh { old: None, token: None }))
    }

    fn use_lease<'a>(&'a self, _: &'a str, _: &'a Bytes, _: LeaseCommand) -> CacheFuture<'a, bool> {
        self.answer(Ok(false))
    }

    fn stats(&self) -> CacheFuture<'_, Stats> {
        self.answer(Ok(Stats { misses: self.misses.load(Ordering::Relaxed), ..Stats::default() }))
    }

    fn ping(&self) -> CacheFuture<'_, ()> {
        self.answer(Ok(()))
    }

    fn close(&self) -> CacheFuture<'_, ()> {
        self.closed.store(true, Ordering::Relaxed);
        ready(Ok(())).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_is_kept_and_every_get_is_a_miss() {
        let cache = Disabled::default();
        cache.set("a", Bytes::from_static(b"1")).await.unwrap();
        assert_eq!(cache.get("a").await, Err(CacheError::NotFound));
        assert_eq!(cache.exists("a").await, Ok(false));
        assert_eq!(cache.stats().await, Ok(Stats { misses: 1, ..Stats::default() }));
        cache.close().await.unwrap();
        assert_eq!(cache.set("a", Bytes::new()).await, Err(CacheError::Closed));
    }
}

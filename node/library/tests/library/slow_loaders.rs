//! Loaders that take longer than a lease, or never finish, in each mode that stores values.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use mizuya_cache::{Cache, CacheError, Settings, open};
use mizuya_testkit::{Network, TIMEOUT};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use crate::network::{client, start_members};

/// Longer than the lease of 5 seconds.
const SLOW: Duration = Duration::from_secs(7);

/// Opens an in-process cache, a member and a client, each with its own key.
async fn each_mode(network: &Network) -> [(&'static str, Arc<dyn Cache>); 3] {
    let [member] = start_members(network).await;
    let single = open(Settings::load("mode: single").unwrap().settings).await.unwrap();
    [("single", single), ("client", client(&[network.client_address(1)]).await), ("member", member)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_that_takes_longer_than_a_lease_runs_once_and_is_stored() {
    let network = Network::default();
    let caches = each_mode(&network).await;
    let check = async |key: &str, cache: &Arc<dyn Cache>| {
        let loads = AtomicU32::new(0);
        let slow = async || {
            loads.fetch_add(1, Ordering::Relaxed);
            sleep(SLOW).await;
            Bytes::from("answer")
        };
        // Fewer reads than the adaptive timeout needs, so that no reader bypasses the cache.
        let one = async || cache.get_or_fill(key, TIMEOUT, async || Ok::<_, CacheError>(Some(slow().await))).await;
        let keys = [format!("{key}-a"), format!("{key}-b")];
        let many = async || {
            let load = async |keys: &[String]| {
                let value = slow().await;
                Ok::<_, CacheError>(keys.iter().map(|key| (key.clone(), value.clone())).collect())
            };
            cache.get_many_or_fill(&keys, TIMEOUT, load).await.unwrap().1.await.unwrap()
        };
        let (answers, items) = tokio::join!(join_all((0..30).map(|_| one())), many());
        assert!(answers.iter().all(|answer| *answer == Ok(Some(Bytes::from("answer")))), "{key}: {answers:?}");
        assert_eq!(loads.load(Ordering::Relaxed), 2, "{key}");
        assert_eq!(cache.get(key).await, Ok(Bytes::from("answer")), "{key}");
        assert_eq!(cache.get_multi(&keys).await, Ok(items), "{key}");
    };
    timeout(TIMEOUT, join_all(caches.iter().map(|(key, cache)| check(key, cache)))).await.unwrap();
}

/// In other caches, waiters have hung for ever or have failed with the cancellation of another caller.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_takes_over_from_a_loader_that_is_cancelled() {
    let network = Network::default();
    let caches = each_mode(&network).await;
    let check = async |key: &'static str, cache: &Arc<dyn Cache>| {
        let (started, has_started) = oneshot::channel();
        let owned = cache.clone();
        let loader = tokio::spawn(async move {
            let hang = async || {
                started.send(()).unwrap();
                pending::<Result<_, CacheError>>().await
            };
            owned.get_or_fill(key, TIMEOUT, hang).await
        });
        has_started.await.unwrap();
        let row = Ok::<_, CacheError>(Some(Bytes::from("row")));
        let (found, ()) = tokio::join!(cache.get_or_fill(key, TIMEOUT, async || row.clone()), async { loader.abort() });
        assert_eq!(found, row, "{key}");
    };
    timeout(TIMEOUT, join_all(caches.iter().map(|(key, cache)| check(key, cache)))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_is_deleted_during_a_load_does_not_get_the_loaded_value() {
    let network = Network::default();
    let caches = each_mode(&network).await;
    let check = async |key: &str, cache: &Arc<dyn Cache>| {
        let load = async || {
            cache.delete(key).await?;
            // Outlast one lease renewal.
            sleep(Duration::from_millis(1500)).await;
            Ok::<_, CacheError>(Some(Bytes::from("old")))
        };
        assert_eq!(cache.get_or_fill(key, TIMEOUT, load).await, Ok(Some(Bytes::from("old"))), "{key}");
        assert_eq!(cache.get(key).await, Err(CacheError::NotFound), "{key}");
    };
    join_all(caches.iter().map(|(key, cache)| check(key, cache))).await;
}

//! Members and clients of a cluster, all in this process.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::join_all};
use mizuya_cache::{Cache, CacheError, Fetched, Settings, open};
use mizuya_testkit::{Network, TIMEOUT, wait_until_async, wait_within};

use crate::network::{Proxy, answers, client, start_members};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_programs_share_a_cache_and_closing_one_loses_nothing() {
    let network = Network::default();
    let [first, second] = start_members(&network).await;

    first.set("a", Bytes::from_static(b"1")).await.unwrap();
    assert_eq!(second.get("a").await, Ok(Bytes::from_static(b"1")));
    assert_eq!(second.get("b").await, Err(CacheError::NotFound));
    second.set_with_ttl("b", Bytes::from_static(b"2"), Duration::from_secs(2)).await.unwrap();
    assert_eq!(first.exists("b").await, Ok(true));
    wait_until_async("the key has expired", async || first.exists("b").await.unwrap(), |exists| !exists).await;
    first.delete("a").await.unwrap();
    assert_eq!(second.get("a").await, Err(CacheError::NotFound));

    let loads = AtomicUsize::new(0);
    let read = async |cache: &Arc<dyn Cache>| {
        let load = async || {
            loads.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
            Ok::<_, CacheError>(Some(Bytes::from_static(b"row")))
        };
        cache.get_or_fill("row", Duration::from_mins(1), load).await
    };
    let row = Ok(Some(Bytes::from_static(b"row")));
    assert_eq!(tokio::join!(read(&first), read(&second)), (row.clone(), row));
    assert_eq!(loads.into_inner(), 1, "both programs asked the database");

    let items: Vec<(String, Bytes)> = (0..50).map(|n| (format!("key-{n}"), Bytes::from(format!("{n}")))).collect();
    let keys: Vec<String> = items.iter().map(|(key, _)| key.clone()).chain(["absent".to_owned()]).collect();
    first.set_multi_with_ttl(items.clone(), Duration::ZERO).await.unwrap();
    assert_eq!(second.get_multi(&keys).await.unwrap(), items);

    first.close().await.unwrap();
    assert_eq!(first.get("key-1").await, Err(CacheError::Closed));
    assert_eq!(second.get_multi(&keys).await.unwrap(), items);
    assert!(second.stats().await.unwrap().hits > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_its_own_memory_while_no_node_answers_and_then_returns() {
    let network = Network::default();
    let [node] = start_members(&network).await;
    let absent = network.client_address(2);
    let port = network.client_address(3);
    let connected = Proxy::start(port, network.client_address(1)).await;
    let cache = client(&[absent, port]).await;
    let one = Bytes::from_static(b"1");
    let read = async |key: &str| {
        let load = async || Ok::<_, CacheError>(Some(Bytes::from_static(b"row")));
        cache.get_or_fill(key, Duration::from_mins(1), load).await.unwrap().unwrap()
    };

    cache.set("changed", one.clone()).await.unwrap();
    cache.set_with_ttl("kept", one.clone(), Duration::from_mins(1)).await.unwrap();
    assert_eq!((read("filled").await, node.get("filled").await), (Bytes::from("row"), Ok(Bytes::from("row"))));
    assert_eq!(
        cache.get_multi(&["kept".to_owned(), "none".to_owned()]).await.unwrap(),
        [("kept".to_owned(), one.clone())]
    );
    assert_eq!((cache.exists("none").await, cache.get("none").await), (Ok(false), Err(CacheError::NotFound)));

    drop(connected);
    wait_until_async("no node answers", || cache.ping(), Result::is_err).await.unwrap_err();
    assert_eq!(cache.get("kept").await, Err(CacheError::NotFound));
    assert_eq!((read("kept").await, cache.get("kept").await), (Bytes::from("row"), Ok(Bytes::from("row"))));
    assert!(matches!(cache.delete("changed").await, Err(CacheError::Unknown(_))));

    let _connected = Proxy::start(port, network.client_address(1)).await;
    answers(&cache).await;
    assert_eq!([cache.get("kept").await, cache.get("changed").await], [Ok(one), Err(CacheError::NotFound)]);
    cache.close().await.unwrap();
    assert_eq!(cache.get("kept").await, Err(CacheError::Closed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_may_not_flush_invalidates_more_changed_keys_than_it_can_list() {
    let network = Network::default();
    let users = network.folder().join("users");
    std::fs::create_dir(&users).unwrap();
    std::fs::write(users.join("default"), "password").unwrap();
    let mut settings = network.settings(1, 1);
    settings.auth.dir = Some(users.display().to_string());
    settings.auth.anonymous = true;
    settings.auth.permissions.insert("default".to_owned(), "~* +@all -flushall".to_owned());
    let node = open(settings).await.unwrap();
    network.until_settled(1..=1);
    let port = network.client_address(2);
    let connected = Proxy::start(port, network.client_address(1)).await;
    let cache = client(&[port]).await;
    for key in ["changed", "kept"] {
        cache.set(key, Bytes::from_static(b"old")).await.unwrap();
    }

    drop(connected);
    wait_until_async("no node answers", || cache.ping(), Result::is_err).await.unwrap_err();
    for number in 0..300 {
        cache.delete(&format!("{number}{}", "x".repeat(60_000))).await.unwrap_err();
    }
    cache.delete("changed").await.unwrap_err();
    let _connected = Proxy::start(port, network.client_address(1)).await;
    answers(&cache).await;
    assert_eq!([node.exists("changed").await, node.exists("kept").await], [Ok(false), Ok(true)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_reports_the_keys_and_bytes_of_the_whole_cluster() {
    let network = Network::default();
    let [first, _second] = start_members(&network).await;
    let items = (0..100).map(|key| (format!("key-{key}"), Bytes::from(vec![7; 1000]))).collect();
    first.set_multi_with_ttl(items, Duration::ZERO).await.unwrap();
    let cache = client(&[network.client_address(2)]).await;
    assert!(cache.get("key-1").await.is_ok() && cache.get("none").await.is_err());
    let stats = async || cache.stats().await.unwrap();
    wait_until_async("all keys are counted", stats, |stats| stats.key_count == 100 && stats.bytes_used > 100_000).await;
    assert_eq!(cache.stats().await.unwrap().hit_ratio(), Some(0.5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_exceed_the_adaptive_timeout_go_to_the_loader_but_not_all_at_once() {
    let network = Network::default();
    let [node] = start_members(&network).await;
    let proxy = Proxy::start(network.client_address(2), network.client_address(1)).await;
    let cache = client(&[network.client_address(2)]).await;
    node.set("cached", Bytes::from("hit")).await.unwrap();
    // Enough calls for the timeout to ignore a few that a busy machine delays.
    for _ in 0..2000 {
        join_all((0..10).map(|_| cache.fetch("cached", TIMEOUT))).await;
    }
    let read = async |key: &str| {
        let load = async || Ok::<_, CacheError>(Some(Bytes::from("row")));
        cache.get_or_fill(key, Duration::ZERO, load).await.unwrap().unwrap()
    };
    let timeouts = async || cache.stats().await.unwrap().timeouts;

    proxy.is_stalled.send_replace(true);
    assert_eq!(join_all(["cached", "missing"].map(&read)).await, ["row", "row"]);
    proxy.is_stalled.send_replace(false);
    answers(&cache).await;
    assert_eq!(timeouts().await, 2);
    // The late token is released, not used for a value that was read before it was issued.
    let fetch = async || node.fetch("missing", TIMEOUT).await;
    wait_until_async("the token is free", fetch, |found| matches!(found, Ok(Fetched::Refresh { .. }))).await.unwrap();

    // All but 32 of these wait, until the local cache takes over.
    proxy.is_stalled.send_replace(true);
    join_all((0..200).map(|_| read("cached"))).await;
    assert!((3..=2 + 32).contains(&timeouts().await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_near_cache_answers_without_the_cluster_until_its_values_change_or_its_node_hangs() {
    let network = Network::default();
    let [_first, second] = start_members(&network).await;
    let proxy = Proxy::start(network.client_address(3), network.client_address(1)).await;
    let addresses = vec![network.client_address(3).to_string()];
    let cache = open(Settings { addresses, near_cache_size: Some(1 << 20), ..Settings::default() }).await.unwrap();
    answers(&cache).await;
    let keys: Vec<String> = (0..20).map(|number| format!("key-{number}")).collect();
    let items = |value: &'static str| keys.iter().map(|key| (key.clone(), Bytes::from(value))).collect::<Vec<_>>();

    for value in ["a", "b", "c"] {
        second.set_multi_with_ttl(items(value), Duration::ZERO).await.unwrap();
        let read = async || cache.get_multi(&keys).await.unwrap();
        wait_until_async("the client sees the new values", read, |found| *found == items(value)).await;
        cache.set("own", Bytes::from(value)).await.unwrap();
        assert_eq!(cache.get("own").await, Ok(Bytes::from(value)));
    }
    // A call that needs the network is never ready when it is first polled.
    let is_near = |key| cache.get(key).now_or_never() == Some(Ok(Bytes::from("c")));
    wait_until_async("the value is near", || cache.get("key-1"), |_| is_near("key-1")).await.unwrap();

    proxy.is_stalled.send_replace(true);
    second.delete("key-1").await.unwrap();
    // Sooner than the value's TTL in the near cache.
    wait_within(TIMEOUT * 2 / 3, "the value is dropped", || is_near("key-1"), |is_near| !is_near);
}

//! Programs that embed the cache share it: two members in one process, used only through the trait `Cache`.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mizuya_node::cache::{Cache, CacheError, open};
use mizuya_wire::settings::Settings;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use crate::support::{self, LIMIT, Place};

async fn answers(cache: &Arc<dyn Cache>) {
    let ping = async {
        while cache.ping().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LIMIT, ping).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_programs_share_a_cache_and_closing_one_loses_nothing() {
    support::log();
    let place = Place::new();
    let first = open(place.settings(1, 2)).await.unwrap();
    let second = open(place.settings(2, 2)).await.unwrap();
    answers(&first).await;
    answers(&second).await;

    first.set("a", Bytes::from_static(b"1")).await.unwrap();
    assert_eq!(second.get("a").await, Ok(Bytes::from_static(b"1")));
    assert_eq!(second.get("b").await, Err(CacheError::NotFound));
    second.set_with_ttl("b", Bytes::from_static(b"2"), Duration::from_secs(2)).await.unwrap();
    assert_eq!(first.exists("b").await, Ok(true));
    let expiry = async { while first.exists("b").await == Ok(true) {} };
    tokio::time::timeout(LIMIT, expiry).await.unwrap();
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
    assert!(second.stats().hits > 0);
}

/// Passes connections on to a node until it is dropped, as a network does.
async fn network(from: SocketAddr, to: SocketAddr) -> JoinSet<()> {
    let listener = TcpListener::bind(from).await.unwrap();
    let mut network = JoinSet::new();
    network.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut client, _)) = listener.accept().await {
            connections.spawn(async move {
                let mut node = TcpStream::connect(to).await.unwrap();
                let _ = copy_bidirectional(&mut client, &mut node).await;
            });
        }
    });
    network
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_its_own_memory_while_no_node_answers_and_then_returns() {
    support::log();
    let place = Place::new();
    let node = open(place.settings(1, 1)).await.unwrap();
    answers(&node).await;
    let absent = place.address(2, 3320);
    let port = place.address(3, 3320);
    let connected = network(port, place.address(1, 3320)).await;
    let settings =
        Settings { addresses: [absent, port].map(|address| address.to_string()).to_vec(), ..Settings::default() };
    let cache = open(settings).await.unwrap();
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
    let is_away = async { while cache.ping().await.is_ok() {} };
    tokio::time::timeout(LIMIT, is_away).await.unwrap();
    assert_eq!(cache.get("kept").await, Err(CacheError::NotFound));
    assert_eq!((read("kept").await, cache.get("kept").await), (Bytes::from("row"), Ok(Bytes::from("row"))));
    cache.delete("changed").await.unwrap();

    let _connected = network(port, place.address(1, 3320)).await;
    answers(&cache).await;
    assert_eq!([cache.get("kept").await, cache.get("changed").await], [Ok(one), Err(CacheError::NotFound)]);
    cache.close().await.unwrap();
    assert_eq!(cache.get("kept").await, Err(CacheError::Closed));
}

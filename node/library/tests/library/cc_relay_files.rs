//! Runs the library with the files in `manifests/standalone/cc-relay`, and checks that it reports the faults that
//! cc-relay's users look for.

use std::{
    fs, io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use mizuya_cache::{Cache, CacheError, Settings, open};
use mizuya_testkit::{Network, wait_until_async};
use tracing::instrument::WithSubscriber;

use crate::network::answers;

/// Loads a file for one member, with host names replaced by loopback addresses.
fn settings(network: &Network, file: &str, member: u8) -> Settings {
    let path = format!("{}/../../manifests/standalone/cc-relay/{file}.yaml", env!("CARGO_MANIFEST_DIR"));
    let mut text = fs::read_to_string(path).unwrap().replace("0.0.0.0", &network.name(member));
    // The other members' files differ from the first one's only in their peers.
    if file == "three-nodes-1" {
        text = text.replace(&format!("cc-relay-{member}"), "cc-relay-1");
    }
    for other in 1..=3 {
        for name in ["cc-relay", "olric"] {
            text = text.replace(&format!("{name}-{other}"), &network.name(other));
        }
    }
    if text.contains("embedded") {
        text = format!("{text}name: {}\nsecurity: {{ insecure: true }}\n", network.name(member));
    }
    Settings::load(&text).unwrap().settings
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Opens a cache, and returns it with what it has logged meanwhile.
async fn open_logged(settings: Settings) -> (Arc<dyn Cache>, String) {
    // Install a second subscriber: with only one, `tracing` caches whether a call site is enabled from whichever thread
    // hits it first.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::fmt().with_writer(io::sink).finish());
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    let cache = open(settings).with_subscriber(subscriber).await.unwrap();
    (cache, String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned())
}

fn bytes(length: usize) -> Bytes {
    Bytes::from(vec![7; length])
}

#[tokio::test]
async fn the_single_file_limits_values_to_max_cost_and_names_each_unused_setting_once() {
    let (cache, log) = open_logged(settings(&Network::default(), "single", 1)).await;
    for (name, lines) in [("num_counters", 1), ("buffer_items", 1), ("max_cost", 0)] {
        assert_eq!(log.matches(&format!("{name} has no effect")).count(), lines, "{log}");
    }
    cache.set("fits", bytes(1000)).await.unwrap();
    cache.set("too large", Bytes::from(vec![0; (100 << 20) + 1])).await.unwrap();
    cache.wait();
    assert_eq!([cache.exists("fits").await, cache.exists("too large").await], [Ok(true), Ok(false)]);
    assert_eq!(cache.stats().await.unwrap().bytes_used, 1000);
}

#[tokio::test]
async fn a_full_single_cache_admits_a_key_once_it_is_read_often() {
    let cache = open(Settings::load("cache: { ristretto: { max_cost: 1000 } }").unwrap().settings).await.unwrap();
    for key in 0..10 {
        cache.set(&format!("old-{key}"), bytes(100)).await.unwrap();
    }
    cache.wait();
    let is_admitted = async || {
        cache.set_with_ttl("new", bytes(100), Duration::from_mins(1)).await.unwrap();
        cache.wait();
        cache.get("new").await.is_ok()
    };
    assert!(!is_admitted().await);
    assert_eq!(cache.stats().await.unwrap().evictions, 1);
    wait_until_async("the key is admitted", is_admitted, |is_admitted| *is_admitted).await;
}

#[tokio::test]
async fn the_disabled_file_makes_every_read_a_counted_miss() {
    let (cache, log) = open_logged(settings(&Network::default(), "disabled", 1)).await;
    cache.set("a", bytes(1)).await.unwrap();
    assert_eq!(cache.get("a").await, Err(CacheError::NotFound));
    assert_eq!(cache.stats().await.unwrap().misses, 1);
    assert_eq!(log, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_two_node_files_form_a_cluster_for_the_client_file_and_need_both_members() {
    let network = Network::default();
    let (first, log) = open_logged(settings(&network, "two-nodes-1", 1)).await;
    assert!(log.contains("survive no failure") && !log.contains("no effect"), "{log}");
    let second = open(settings(&network, "two-nodes-2", 2)).await.unwrap();
    // The third of its addresses is unreachable.
    let client = open(settings(&network, "client", 1)).await.unwrap();
    for cache in [&first, &second, &client] {
        answers(cache).await;
    }
    client.set("a", bytes(1)).await.unwrap();
    assert_eq!([first.get("a").await, second.get("a").await], [Ok(bytes(1)), Ok(bytes(1))]);
    drop(second);
    let write = async || first.set("a", bytes(2)).await.err();
    wait_until_async("writes are refused", write, |error| matches!(error, Some(CacheError::Quorum(_)))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_three_node_file_keeps_its_keys_when_a_member_closes() {
    let network = Network::default();
    let mut members = Vec::new();
    for member in 1..=3 {
        members.push(open(settings(&network, "three-nodes-1", member)).await.unwrap());
    }
    for member in &members {
        answers(member).await;
    }
    let keys: Vec<String> = (0..50).map(|key| format!("key-{key}")).collect();
    let items: Vec<_> = keys.iter().map(|key| (key.clone(), bytes(1))).collect();
    members[0].set_multi_with_ttl(items.clone(), Duration::ZERO).await.unwrap();
    members[0].close().await.unwrap();
    assert_eq!(members[1].get_multi(&keys).await, Ok(items));
}

#[tokio::test]
async fn the_embedded_file_needs_secrets_and_is_told_the_right_peer_port() {
    let network = Network::default();
    let mut settings = settings(&network, "embedded", 1);
    let (_cache, log) = open_logged(settings.clone()).await;
    assert!(log.contains("names the client port 3320; peers are reached on the gossip port 3322"), "{log}");
    settings.security.insecure = false;
    settings.bind_addr.as_mut().unwrap().set_port(4320);
    let error = open(settings).await.unwrap_err().to_string();
    assert!(error.contains("init-secrets"), "{error}");
}

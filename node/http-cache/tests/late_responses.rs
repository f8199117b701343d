//! Responses that arrive after a change of their URL, or after their client has disconnected.

#![allow(missing_docs, clippy::unwrap_used)]

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt;
use mizuya_http_cache::{
    BodyMemory, Cluster, Comparison, FallbackCache, Proxy, Resources, Storage, StorageResult, serve_connection,
};
use mizuya_settings::memory::HTTP_BODIES;
use mizuya_settings::{Origin, RequestBodies};
use mizuya_wire::fill::{Fetched, LeaseCommand};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::timeout,
};

const RESPONSE_KEY: &[u8] = b"http:shop:/product";

/// A storage that lets a client change the product just before the first response is stored.
#[derive(Default)]
struct SlowStorage {
    entries: FallbackCache,
    proxy: OnceLock<u16>,
    was_changed: AtomicBool,
}

impl Storage for SlowStorage {
    fn get(&self, key: Bytes) -> StorageResult<'_, Option<Bytes>> {
        self.entries.get(key)
    }

    fn set(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.entries.set(key, value, ttl)
    }

    fn set_if_present(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        async move {
            if key == RESPONSE_KEY && !self.was_changed.swap(true, Ordering::Relaxed) {
                request(*self.proxy.get().unwrap(), "POST").await;
            }
            self.entries.set_if_present(key, value, ttl).await
        }
        .boxed()
    }

    fn undeleted_for(&self, key: Bytes) -> StorageResult<'_, Duration> {
        self.entries.undeleted_for(key)
    }

    fn set_if_absent(&self, key: Bytes, value: Bytes, ttl: Duration) -> StorageResult<'_, bool> {
        self.entries.set_if_absent(key, value, ttl)
    }

    fn expire(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.entries.expire(key, ttl)
    }

    fn prolong(&self, key: Bytes, ttl: Duration) -> StorageResult<'_, ()> {
        self.entries.prolong(key, ttl)
    }

    fn delete(&self, key: Bytes) -> StorageResult<'_, ()> {
        self.entries.delete(key)
    }

    fn fetch(&self, key: Bytes, lease: Duration) -> StorageResult<'_, Fetched> {
        self.entries.fetch(key, lease)
    }

    fn use_lease(&self, key: Bytes, token: Bytes, command: LeaseCommand) -> StorageResult<'_, bool> {
        self.entries.use_lease(key, token, command)
    }

    fn max_value(&self) -> usize {
        self.entries.max_value()
    }
}

impl Cluster for SlowStorage {
    fn is_too_late(&self) -> futures::future::BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    fn is_available(&self) -> bool {
        true
    }

    fn invalidate_prefix(&self, _: Bytes) -> StorageResult<'_, ()> {
        unreachable!("no deletion fails")
    }

    fn nodes(&self) -> usize {
        1
    }

    fn count_comparison(&self, _: Comparison) {}
}

/// Sends a request, and returns the response's body.
async fn request(port: u16, method: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let head = format!("{method} /product HTTP/1.1\r\nhost: shop\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Starts an origin that responds with the number of changes so far. Returns its port.
async fn serve_product() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let changes = AtomicU32::new(0);
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let product = changes.fetch_add(u32::from(head.starts_with(b"POST")), Ordering::Relaxed);
            let response = format!(
                "HTTP/1.1 200 OK\r\ncache-control: max-age=3600\r\ncontent-length: 1\r\nconnection: close\r\n\r\n{product}"
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    port
}

#[tokio::test]
async fn a_response_that_is_stored_just_after_a_change_does_not_stay() {
    let url = format!("http://127.0.0.1:{}", serve_product().await);
    let origin = Origin { name: "shop".to_owned(), url, ..Origin::default() };
    let storage = Arc::new(SlowStorage::default());
    let resources =
        Resources { body_memory: Arc::new(BodyMemory::new(|| HTTP_BODIES.of(0))), fallback: Arc::default() };
    let proxy = Arc::new(Proxy::new(origin, storage.clone(), resources).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    storage.proxy.set(port).unwrap();
    tokio::spawn(async move {
        let connections = Arc::new(Semaphore::new(10));
        loop {
            let permit = connections.clone().acquire_owned().await.unwrap();
            let (stream, client) = listener.accept().await.unwrap();
            tokio::spawn(serve_connection(stream, client.ip(), proxy.clone(), permit));
        }
    });
    assert_eq!(request(port, "GET").await, "0");
    assert!(storage.was_changed.load(Ordering::Relaxed));
    assert_eq!(request(port, "GET").await, "1");
    assert_eq!(request(port, "GET").await, "1");
}

#[tokio::test]
async fn a_request_keeps_its_permit_and_its_memory_after_its_client_has_disconnected() {
    const LIMIT: Duration = Duration::from_mins(1);
    let padding = " ".repeat(100_000);
    // An object is filled into the cache, and an array bypasses it.
    for body in [format!("{{{padding}}}"), format!("[{padding}]")] {
        let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", service.local_addr().unwrap());
        let origin = Origin { url, request_bodies: Some(RequestBodies::default()), ..Origin::default() };
        let memory = Arc::new(BodyMemory::new(|| HTTP_BODIES.of(0)));
        let resources = Resources { body_memory: memory.clone(), fallback: Arc::default() };
        let proxy = Arc::new(Proxy::new(origin, Arc::new(SlowStorage::default()), resources).unwrap());
        let connections = Arc::new(Semaphore::new(1));
        let (mut client, stream) = tokio::io::duplex(1 << 20);
        let permit = connections.clone().try_acquire_owned().unwrap();
        let serving = tokio::spawn(serve_connection(stream, [127, 0, 0, 1].into(), proxy, permit));
        let head =
            format!("POST / HTTP/1.1\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len());
        client.write_all((head + &body).as_bytes()).await.unwrap();
        let unanswered = timeout(LIMIT, service.accept()).await.unwrap().unwrap();
        drop(client);
        timeout(LIMIT, serving).await.unwrap().unwrap();
        assert_eq!(connections.available_permits(), 0);
        assert!(memory.reserved() >= body.len());

        drop(unanswered);
        assert!(timeout(LIMIT, connections.acquire()).await.is_ok());
        let released = async {
            while memory.reserved() > 0 {
                tokio::task::yield_now().await;
            }
        };
        assert!(timeout(LIMIT, released).await.is_ok());
    }
}

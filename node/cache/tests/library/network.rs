//! Loopback addresses for members, and a proxy that can stall.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    time::Duration,
};

use mizuya_cache::{Cache, Settings, open};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

/// Timeout for an expected event.
pub const LIMIT: Duration = Duration::from_mins(1);

static NEXT_NET: AtomicU8 = AtomicU8::new(1);

/// Loopback addresses that no other test uses.
pub struct Place(u8);

impl Place {
    pub fn new() -> Self {
        Self(NEXT_NET.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns an address outside 127.20 to 127.219, which the nodes' own tests use.
    pub fn host(&self, member: u8) -> String {
        format!("127.{}.{}.{member}", 220 + std::process::id() % 30, self.0)
    }

    pub fn address(&self, member: u8) -> SocketAddr {
        format!("{}:3320", self.host(member)).parse().unwrap()
    }

    /// Starts members, and waits until they answer.
    pub async fn cluster<const MEMBERS: usize>(&self) -> [Arc<dyn Cache>; MEMBERS] {
        let mut members = Vec::new();
        for member in 1..=MEMBERS as u8 {
            let mut settings = Settings {
                name: Some(self.host(member)),
                bind_addr: self.address(member),
                peers: (1..=MEMBERS as u8).map(|peer| format!("{}:3322", self.host(peer))).collect(),
                replica_count: MEMBERS.min(2) as u32,
                partitions: 32,
                max_memory: Some(64 << 20),
                leave_timeout: LIMIT,
                ..Settings::default()
            };
            settings.security.insecure = true;
            members.push(open(settings).await.unwrap());
        }
        for member in &members {
            answers(member).await;
        }
        members.try_into().unwrap()
    }
}

/// Opens a client, and waits until it is connected.
pub async fn client(addresses: &[SocketAddr]) -> Arc<dyn Cache> {
    let addresses = addresses.iter().map(SocketAddr::to_string).collect();
    let cache = open(Settings { addresses, ..Settings::default() }).await.unwrap();
    answers(&cache).await;
    cache
}

pub async fn answers(cache: &Arc<dyn Cache>) {
    until(async || cache.ping().await.is_ok()).await;
}

pub async fn until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(LIMIT, waiting).await.unwrap();
}

/// A TCP proxy to a node, which runs until it is dropped.
pub struct Proxy {
    /// While this is true, no bytes pass, and the connections stay open.
    pub is_stalled: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    pub async fn start(from: SocketAddr, to: SocketAddr) -> Self {
        let listener = TcpListener::bind(from).await.unwrap();
        let (is_stalled, changes) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(pass(client, to, changes.clone()));
            }
        });
        Self { is_stalled, _tasks: tasks }
    }
}

async fn pass(mut client: TcpStream, to: SocketAddr, mut is_stalled: watch::Receiver<bool>) {
    let mut node = TcpStream::connect(to).await.unwrap();
    let mut copying = std::pin::pin!(copy_bidirectional(&mut client, &mut node));
    loop {
        let may_pass = !*is_stalled.borrow_and_update();
        tokio::select! {
            biased;
            changed = is_stalled.changed() => if changed.is_err() { return },
            _ = &mut copying, if may_pass => return,
        }
    }
}

//! Members and clients on loopback addresses, and a proxy that can stall.

use std::{net::SocketAddr, sync::Arc};

use mizuya_cache::{Cache, Settings, open};
use mizuya_testkit::{Network, wait_until_async};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

/// Opens members, and waits until they have settled.
pub async fn start_members<const MEMBERS: usize>(network: &Network) -> [Arc<dyn Cache>; MEMBERS] {
    let mut members = Vec::new();
    for member in 1..=MEMBERS as u8 {
        members.push(open(network.settings(member, MEMBERS as u8)).await.unwrap());
    }
    network.until_settled(1..=MEMBERS as u8);
    members.try_into().unwrap()
}

/// Opens a client, and waits until it is connected.
pub async fn client(addresses: &[SocketAddr]) -> Arc<dyn Cache> {
    let addresses = addresses.iter().map(SocketAddr::to_string).collect();
    let cache = open(Settings { addresses, ..Settings::default() }).await.unwrap();
    answers(&cache).await;
    cache
}

pub async fn answers(cache: &Arc<dyn Cache>) {
    wait_until_async("the cache answers", || cache.ping(), Result::is_ok).await.unwrap();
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

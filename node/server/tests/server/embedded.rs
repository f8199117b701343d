//! Nodes inside the test's process, for tests that look into a node or control the order of its steps.

use std::{net::SocketAddr, sync::mpsc, time::Duration};

use mizuya_node::{
    engine::Engine,
    process::{
        listeners::Listeners,
        server::{Server, StartOptions},
        shutdown,
    },
};
use mizuya_settings::{Mode, Settings};
use mizuya_testkit::{Client, HASH_SEED, Network, block_on, wait_until_async};
use tokio::{
    net::{TcpListener, UdpSocket},
    runtime::{Builder, Runtime},
};

/// Returns the settings of a node in mode `single` that needs no secrets.
pub fn single() -> Settings {
    Settings { mode: Mode::Single, max_memory: Some(64 << 20), hash_seed: Some(HASH_SEED), ..Settings::default() }
}

/// Starts a node that has only a client port, on the caller's runtime, and waits until it is ready.
pub async fn serve_clients(settings: Settings) -> (Server, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let listeners = Listeners { client: Some(listener), ..Listeners::default() };
    let server = Server::start(StartOptions::embedded(settings), listeners).unwrap();
    wait_until_async("the node is ready", async || server.engine().ready(), Result::is_ok).await.unwrap();
    (server, address)
}

/// A node with a runtime of its own. Dropping it ends the node without a handover.
pub struct Embedded {
    pub address: SocketAddr,
    server: Server,
    runtime: Runtime,
}

impl Embedded {
    pub fn single() -> Self {
        Self::with(single())
    }

    /// Starts a node that has only a client port.
    pub fn with(settings: Settings) -> Self {
        Self::run(2, serve_clients(settings))
    }

    /// Like [`Self::with`], but the node does one thing at a time.
    pub fn on_one_thread(settings: Settings) -> Self {
        Self::run(1, serve_clients(settings))
    }

    /// Starts a member of a cluster, and doesn't wait.
    pub fn member(settings: Settings) -> Self {
        Self::member_with(settings, async |_| ())
    }

    /// Starts a member that receives no datagrams.
    pub fn member_without_udp(settings: Settings) -> Self {
        let elsewhere = (settings.client_address().ip(), 0);
        Self::member_with(settings, async |listeners| {
            listeners.peer.as_mut().unwrap().1 = UdpSocket::bind(elsewhere).await.unwrap();
        })
    }

    fn member_with(settings: Settings, change: impl AsyncFnOnce(&mut Listeners)) -> Self {
        Self::run(1, async {
            let address = settings.client_address();
            let mut listeners = Listeners::bind(&settings).await.unwrap();
            change(&mut listeners).await;
            let options = StartOptions { threads: 2, ..StartOptions::embedded(settings) };
            (Server::start(options, listeners).unwrap(), address)
        })
    }

    /// Starts each member with `start`, and waits until all have settled.
    pub fn cluster(network: &Network, members: u8, start: impl Fn(Settings) -> Self) -> Vec<Self> {
        let all = (1..=members).map(|member| start(network.settings(member, members))).collect();
        network.until_settled(1..=members);
        all
    }

    fn run(threads: usize, start: impl Future<Output = (Server, SocketAddr)>) -> Self {
        if let Ok(filter) = std::env::var("MIZUYA_TEST_LOG") {
            mizuya_node::log::start(&filter, mizuya_node::log::Format::Text);
        }
        let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build().unwrap();
        let (server, address) = runtime.block_on(start);
        Self { address, server, runtime }
    }

    pub fn engine(&self) -> &Engine {
        self.server.engine()
    }

    #[allow(dead_code)] // for `idle_connection_memory`
    pub fn connection_count(&self) -> u64 {
        self.server.client_port().shared().connection_count()
    }

    pub fn client(&self) -> Client {
        Client::connect(self.address)
    }

    /// Begins to drain the client port, as a shutdown does after the handover.
    pub fn close(&self) {
        self.server.client_port().close();
    }

    /// Blocks a node [on one thread](Self::on_one_thread) while `action` runs.
    pub fn while_blocked(&self, action: impl FnOnce()) {
        let (rendezvous, node) = mpsc::sync_channel(0);
        self.runtime.spawn(async move { node.iter().count() });
        rendezvous.send(()).unwrap();
        action();
    }

    /// Shuts members down at the same moment, after they have served for `settle`, as pods do. Returns for each the
    /// number of keys that no remaining member has.
    pub fn leave(members: Vec<Self>, settle: Duration) -> Vec<u64> {
        let (tasks, _runtimes): (Vec<_>, Vec<_>) =
            members.into_iter().map(|member| (shutdown::leave(member.server, settle), member.runtime)).unzip();
        block_on(futures::future::join_all(tasks))
    }
}

//! Whole nodes inside the test process, each on a loopback address of its own, with real sockets.

#![allow(dead_code, missing_docs, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]

pub mod cgroup;
pub mod client;
pub mod client_port;
pub mod nodes;
pub mod process;
#[cfg(target_os = "linux")]
pub mod volume;
pub mod workload;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::channel::mpsc;
use mizuya_cluster::{RoutedCommand, membership::member::MemberName, origin::RequestId};
use mizuya_node::{
    engine::{
        Engine,
        reply_router::{LateReplies, ReplyAssembler},
    },
    process::{
        listeners::Listeners,
        server::{MaxMemorySource, Server, StartOptions},
    },
    security::init_secrets,
};
use mizuya_store::{
    commands::{Database, borrow_args, command_table},
    partition::{Partition, partition_of},
    resp::Reply,
};
use mizuya_wire::{
    admin::{StatusReply, admin_client::AdminClient},
    settings::{Environment, Settings},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{sleep, timeout},
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

pub const LIMIT: Duration = Duration::from_secs(20);

/// A folder with the secrets of one cluster, and loopback addresses that no other test uses.
pub struct Place {
    pub secrets: tempfile::TempDir,
    net: u8,
    names: Names,
}

/// What the members are called.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Names {
    /// Their addresses, so that no name service is needed.
    Addresses,
    /// Host names, which `Hosts` knows.
    Hosts,
}

static NETS: AtomicU8 = AtomicU8::new(1);

impl Place {
    pub fn new() -> Self {
        Self::with_names(Names::Addresses)
    }

    /// The members have host names, which only processes with this place's `Hosts` can look up.
    pub fn with_host_names() -> Self {
        Self::with_names(Names::Hosts)
    }

    fn with_names(names: Names) -> Self {
        let place = Self { secrets: tempfile::tempdir().unwrap(), net: NETS.fetch_add(1, Ordering::Relaxed), names };
        let names: Vec<String> = (1..=9).map(|member| place.name(member)).collect();
        init_secrets::init(place.secrets.path(), &names).unwrap();
        place
    }

    pub fn name(&self, member: u8) -> String {
        match self.names {
            Names::Addresses => self.ip(member).to_string(),
            Names::Hosts => format!("node-{member}.mizuya.test"),
        }
    }

    pub fn ip(&self, member: u8) -> IpAddr {
        let process = (std::process::id() % 200 + 20) as u8;
        IpAddr::from(Ipv4Addr::new(127, process, self.net, member))
    }

    pub fn address(&self, member: u8, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip(member), port)
    }

    /// Settings of one of `members`.
    pub fn settings(&self, member: u8, members: u8) -> Settings {
        let mut settings = Settings {
            name: Some(self.name(member)),
            bind_addr: self.address(member, 3320),
            http_addr: self.address(member, 8080),
            peers: (1..=members).map(|peer| format!("{}:3322", self.name(peer))).collect(),
            environment: Environment::Local,
            replica_count: u32::from(members.min(2)),
            partitions: 32,
            max_memory: Some(64 << 20),
            // Long enough that a test can tell whether a member waited for this timeout.
            leave_timeout: Duration::from_mins(1),
            ..Settings::default()
        };
        settings.security.dir = Some(self.secrets.path().to_string_lossy().into_owned());
        settings
    }

    pub async fn start(&self, settings: Settings) -> Member {
        Member::start(settings, true).await
    }

    pub async fn cluster(&self, members: u8) -> Vec<Member> {
        self.cluster_with(members, |settings| settings).await
    }

    /// Starts a cluster, with `change` applied to each member's settings.
    pub async fn cluster_with(&self, members: u8, change: impl Fn(Settings) -> Settings) -> Vec<Member> {
        self.start_cluster(members, async |settings| self.start(change(settings)).await).await
    }

    /// Starts a cluster whose members receive no datagrams.
    pub async fn cluster_without_udp(&self, members: u8) -> Vec<Member> {
        self.start_cluster(members, async |settings| Member::start(settings, false).await).await
    }

    /// Starts each member with `start`, and waits until all are ready and connected.
    async fn start_cluster(&self, members: u8, start: impl AsyncFn(Settings) -> Member) -> Vec<Member> {
        let mut all = Vec::new();
        for member in 1..=members {
            all.push(start(self.settings(member, members)).await);
        }
        for member in &all {
            member.until("ready", |status| status.ready && status.members.len() == usize::from(members)).await;
            member.until_connected().await;
        }
        all
    }

    pub async fn admin(&self, member: u8) -> AdminClient<Channel> {
        self.try_admin(member).await.unwrap()
    }

    pub async fn try_admin(&self, member: u8) -> Result<AdminClient<Channel>, tonic::transport::Error> {
        Ok(AdminClient::new(channel(self.address(member, 3322), Some(&self.tls(true))).await?))
    }

    pub fn tls(&self, with_certificate: bool) -> ClientTlsConfig {
        let read = |file: &str| std::fs::read(self.secrets.path().join(file)).unwrap();
        let config =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ca.crt"))).domain_name("localhost");
        if with_certificate { config.identity(Identity::from_pem(read("tls.crt"), read("tls.key"))) } else { config }
    }
}

pub async fn channel(address: SocketAddr, tls: Option<&ClientTlsConfig>) -> Result<Channel, tonic::transport::Error> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?.connect_timeout(Duration::from_secs(3));
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls.clone())?;
    }
    endpoint.connect().await
}

/// Submits a single command directly to the engine. Returns `None` if the reply comes later.
pub fn submit(engine: &Engine, request_id: RequestId, partition: Partition, args: &[Bytes]) -> Option<Reply> {
    let args = &borrow_args(args);
    let command = command_table::lookup(args).unwrap();
    engine.submit(
        request_id,
        RoutedCommand { command, partition, database: Database::default(), args, hint: None, may_use_near_cache: true },
    )
}

/// A started node and one connection of a client to it.
pub struct Member {
    pub server: Option<Server>,
    replies: tokio::sync::Mutex<(mpsc::UnboundedReceiver<LateReplies>, ReplyAssembler)>,
    connection: u64,
    requests: AtomicU64,
}

impl Member {
    /// Starts a node. If `udp` is false, it receives no datagrams.
    pub async fn start(settings: Settings, udp: bool) -> Self {
        Self::start_with_threads(settings, udp, 2).await
    }

    pub async fn start_with_threads(settings: Settings, udp: bool, threads: usize) -> Self {
        let mut listeners = Listeners::bind(&settings).await.unwrap();
        if !udp && let Some((_, socket)) = &mut listeners.peer {
            *socket = UdpSocket::bind((settings.bind_addr.ip(), 0)).await.unwrap();
        }
        let options = StartOptions {
            settings,
            settings_file: None,
            zone: String::new(),
            owns_process: false,
            threads: Some(threads),
            log_filter: None,
            max_memory_source: MaxMemorySource::Fixed,
        };
        let server = Server::start(options, listeners).unwrap();
        let (sender, replies) = mpsc::unbounded();
        let connection = server.engine().replies().open(sender);
        Self {
            server: Some(server),
            replies: (replies, ReplyAssembler::default()).into(),
            connection,
            requests: AtomicU64::new(0),
        }
    }

    pub fn server(&self) -> &Server {
        self.server.as_ref().unwrap()
    }

    pub fn engine(&self) -> &Arc<Engine> {
        self.server().engine()
    }

    pub async fn call(&self, args: &[&str]) -> Reply {
        let args: Vec<Bytes> = args.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let engine = self.engine();
        let mut replies = self.replies.lock().await;
        let request = self.requests.fetch_add(1, Ordering::Relaxed);
        let request_id = RequestId { connection: self.connection, request, part: 0 };
        if let Some(reply) = submit(engine, request_id, partition_of(&args[1], engine.partitions()), &args) {
            return reply;
        }
        loop {
            let (late, assembler) = &mut *replies;
            for (answered, reply) in timeout(LIMIT, late.recv()).await.expect("a reply in time").unwrap() {
                let reply = assembler.receive(engine, answered, reply);
                if let Some(reply) = reply.filter(|_| answered == request_id) {
                    return reply;
                }
            }
        }
    }

    pub async fn set(&self, key: &str, value: &str) {
        assert_eq!(self.call(&["SET", key, value]).await, Reply::Simple("OK"), "SET {key}");
    }

    pub async fn get(&self, key: &str) -> Option<String> {
        match self.call(&["GET", key]).await {
            Reply::Bulk(value) => Some(String::from_utf8_lossy(&value).into_owned()),
            Reply::Nil => None,
            other => panic!("GET {key}: {other:?}"),
        }
    }

    /// Waits until the status is as wanted.
    pub async fn until(&self, what: &str, wanted: impl Fn(&StatusReply) -> bool) -> StatusReply {
        self.until_within(LIMIT, what, wanted).await
    }

    pub async fn until_within(
        &self,
        limit: Duration,
        what: &str,
        wanted: impl Fn(&StatusReply) -> bool,
    ) -> StatusReply {
        let start = Instant::now();
        loop {
            let status = self.engine().status();
            if wanted(&status) {
                return status;
            }
            assert!(start.elapsed() < limit, "not {what} after {limit:?}: {status:#?}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits for a stream to every other member. A node is ready before it has a stream to a member that owns no keys
    /// yet, and until then commands about all nodes, such as `CLIENT LIST`, fail.
    async fn until_connected(&self) {
        let engine = self.engine();
        let is_connected = |name: MemberName| {
            name == engine.identity().name || engine.links().get(&name).is_some_and(|link| link.is_up())
        };
        self.until("connected", |status| status.members.iter().all(|member| is_connected(member.name.as_str().into())))
            .await;
    }

    pub async fn until_problem(&self, code: &str, subject: &str) -> String {
        let found = |status: &StatusReply| {
            status.problems.iter().find(|problem| problem.code == code && problem.subject.contains(subject)).cloned()
        };
        let status = self.until(&format!("problem {code} of {subject}"), |status| found(status).is_some()).await;
        found(&status).unwrap().message
    }

    /// Stops the node abruptly, as if its process were killed.
    pub fn kill(&mut self) {
        drop(self.server.take());
    }
}

/// Sends a `GET` request, and returns the status and the body.
pub async fn http(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default();
    (status, body)
}

/// Starts a log when a test is run by hand with `MIZUYA_TEST_LOG`.
pub fn log() {
    if let Ok(filter) = std::env::var("MIZUYA_TEST_LOG") {
        mizuya_node::log::start(&filter, mizuya_node::log::Format::Text);
    }
}

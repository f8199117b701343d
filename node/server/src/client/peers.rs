//! Asks the other members for their activity, through their admin services.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::join_all;
use hyper_util::rt::TokioIo;
use mizuya_cluster::membership::member::{Member, MemberName};
use mizuya_session::activity::counters::{ByMember, Ledger};
use mizuya_wire::admin::{ActivityRequest, CacheActivity, NodeActivity, admin_client::AdminClient};
use tokio::{net::TcpStream, sync::Mutex, time};
use tonic::transport::{Channel, Endpoint};

use crate::{
    engine::Engine,
    security::{Security, Socket},
};

/// Timeout for other members' counters. Many clients send `INFO` on connect, and wait this long if a member hangs.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(1);
const DETAILS_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between two rounds of requests. It bounds the load that clients can cause on all nodes.
const COUNTERS_INTERVAL: Duration = Duration::from_millis(10);
const DETAILS_INTERVAL: Duration = Duration::from_millis(50);
/// About 40,000 lines of `CLIENT LIST`.
const MAX_REPLY_BYTES: usize = 16 << 20;

pub(super) struct Peers {
    engine: Arc<Engine>,
    security: Arc<Security>,
    channels: parking_lot::Mutex<BTreeMap<MemberName, (SocketAddr, Channel)>>,
    /// The last round of requests for counters alone. Locked during a round.
    counters: Mutex<Option<Round>>,
    /// When the last round of other requests started. Locked during a round.
    details: Mutex<Option<Instant>>,
    ledger: parking_lot::Mutex<Ledger>,
}

struct Round {
    started: Instant,
    activity: CacheActivity,
}

impl Peers {
    pub(super) fn new(engine: Arc<Engine>, security: Arc<Security>) -> Self {
        Self {
            ledger: parking_lot::Mutex::new(Ledger::new(engine.identity().name.to_string())),
            engine,
            security,
            channels: parking_lot::Mutex::default(),
            counters: Mutex::default(),
            details: Mutex::default(),
        }
    }

    /// Sends a request to all live members, and merges their replies. The result is never older than this call. `own`
    /// executes the request on this node.
    pub(super) async fn ask(
        &self,
        request: &ActivityRequest,
        own: impl Future<Output = Option<NodeActivity>>,
    ) -> CacheActivity {
        if *request != ActivityRequest::default() {
            let Ok(mut last) = time::timeout(DETAILS_TIMEOUT, self.details.lock()).await else {
                return CacheActivity::new(Vec::new(), vec![self.engine.identity().name.to_string()]);
            };
            *last = Some(start_round(*last, DETAILS_INTERVAL).await);
            return self.ask_all(|_| request.clone(), own, &self.members(), DETAILS_TIMEOUT).await;
        }
        // Single-flight: all callers that arrive during one round share the next.
        let called = Instant::now();
        let mut last = self.counters.lock().await;
        if let Some(round) = last.as_ref().filter(|round| round.started >= called) {
            return round.activity.clone();
        }
        let started = start_round(last.as_ref().map(|round| round.started), COUNTERS_INTERVAL).await;
        let activity = self.ask_for_counters(own.await).await;
        last.insert(Round { started, activity }).activity.clone()
    }

    /// Sends this node's counters before it reports them, so that they outlive it.
    async fn ask_for_counters(&self, own: Option<NodeActivity>) -> CacheActivity {
        let mut members = self.members();
        if let Some(own) = &own {
            self.ledger.lock().record(own);
        }
        let mut activity = self.exchange(&members, &[], own).await;
        if !activity.unreachable.is_empty() {
            // The others may have later counts of the silent members.
            members.retain(|member| !activity.unreachable.iter().any(|name| name == member.name.as_str()));
            self.exchange(&members, &activity.unreachable, None).await;
        }
        activity.counters = self.ledger.lock().sums();
        activity
    }

    async fn exchange(&self, members: &[Member], silent: &[String], own: Option<NodeActivity>) -> CacheActivity {
        let request = |member: &Member| {
            let both = [self.engine.identity().name.as_str(), member.name.as_str()];
            let named: Vec<_> = silent.iter().map(String::as_str).chain(both).collect();
            ActivityRequest { counters: self.select(&named), ..ActivityRequest::default() }
        };
        let mut activity = self.ask_all(request, async { own }, members, COUNTERS_TIMEOUT).await;
        activity.nodes.iter_mut().for_each(|node| self.ledger.lock().merge(std::mem::take(&mut node.counters)));
        activity
    }

    /// Takes another node's counters, and returns those for the reply.
    pub(super) fn answer(&self, received: &ByMember, own: &NodeActivity) -> ByMember {
        if received.is_empty() {
            return ByMember::new();
        }
        let mut ledger = self.ledger.lock();
        ledger.merge(received.clone());
        ledger.record(own);
        drop(ledger);
        self.select(&received.keys().map(String::as_str).collect::<Vec<_>>())
    }

    fn select(&self, named: &[&str]) -> ByMember {
        let members = self.members();
        let live: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
        self.ledger.lock().select(named, &live)
    }

    /// Whether any `INFO` has reported counters, which must be kept from then on.
    pub(super) fn keeps_counters(&self) -> bool {
        !self.ledger.lock().is_unused()
    }

    /// Returns the other live members that have clients.
    pub(super) fn members(&self) -> Vec<Member> {
        let routing = self.engine.node().routing();
        let members = routing.topology.iter().flat_map(|topology| topology.live_data_members());
        members.filter(|member| member.name != self.engine.identity().name).cloned().collect()
    }

    async fn ask_all(
        &self,
        request: impl Fn(&Member) -> ActivityRequest,
        own: impl Future<Output = Option<NodeActivity>>,
        members: &[Member],
        timeout: Duration,
    ) -> CacheActivity {
        let answers = join_all(members.iter().map(|it| time::timeout(timeout, self.ask_one(it, request(it)))));
        let (own, others) = tokio::join!(own, answers);
        let nodes: Vec<NodeActivity> = others.into_iter().flatten().chain([own]).flatten().collect();
        let has_answered = |name: &MemberName| nodes.iter().any(|node| node.member == name.as_str());
        // A channel that has failed may lead to a process that is gone.
        self.channels.lock().retain(|name, _| has_answered(name));
        let names = members.iter().map(|member| &member.name).chain([&self.engine.identity().name]);
        let unreachable = names.filter(|name| !has_answered(name)).map(ToString::to_string).collect();
        CacheActivity::new(nodes, unreachable)
    }

    async fn ask_one(&self, member: &Member, request: ActivityRequest) -> Option<NodeActivity> {
        let mut client = AdminClient::new(self.channel(member)?).max_decoding_message_size(MAX_REPLY_BYTES);
        let failed =
            |error: &_| tracing::debug!(peer = %member.name, %error, "cannot fetch a member's activity statistics");
        let activity = client.activity(request).await.inspect_err(failed).ok()?.into_inner();
        (activity.member == member.name.as_str()).then_some(activity)
    }

    /// Returns the gRPC channel to a member, or `None` while the peer stream to it is down. Uses the stream's address,
    /// so that DNS is not needed.
    fn channel(&self, member: &Member) -> Option<Channel> {
        let address = self.engine.links().get(&member.name)?.state().address?;
        let mut channels = self.channels.lock();
        if let Some((_, channel)) = channels.get(&member.name).filter(|(known, _)| *known == address) {
            return Some(channel.clone());
        }
        let name = member.name.clone();
        let security = self.security.clone();
        let connector = tower::service_fn(move |_| connect(address, name.clone(), security.clone()));
        // The URI is a placeholder: the connector chooses the address, and adds TLS with the current certificates.
        let channel = Endpoint::from_static("http://member").connect_with_connector_lazy(connector);
        channels.insert(member.name.clone(), (address, channel.clone()));
        Some(channel)
    }
}

/// Waits until a round may start, and returns that time.
async fn start_round(last_start: Option<Instant>, interval: Duration) -> Instant {
    if let Some(last_start) = last_start {
        time::sleep_until((last_start + interval).into()).await;
    }
    Instant::now()
}

async fn connect(address: SocketAddr, name: MemberName, security: Arc<Security>) -> io::Result<TokioIo<Socket>> {
    let open = async {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        security.secure(socket, name.as_str()).await
    };
    time::timeout(DETAILS_TIMEOUT, open).await?.map(TokioIo::new)
}

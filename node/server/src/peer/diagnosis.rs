//! Finds out why a peer cannot be reached, and says how to fix it.
//!
//! Members need three ports of each other: clients over TCP, peers over TCP, and gossip over UDP. Every two seconds
//! each is checked on its own, so that a firewall that blocks only one of them is named. The node itself finds what
//! members disagree about, such as another partition count.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use mizuya_cluster::membership::member::{MemberName, MemberState};
use mizuya_settings::{Settings, Timing};
use mizuya_store::clock::Millis;
use mizuya_wire::{Reason, admin::Problem};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, lookup_host},
    time::{self, timeout},
};

use crate::engine::{
    Engine,
    links::{LinkError, LinkState, connect_timeout},
    problems::FoundBy,
};

const CHECK_EVERY: Duration = Duration::from_secs(2);
/// A peer must be unreachable for this long before that is reported.
const GRACE: Duration = Duration::from_secs(5);
/// Interval between checks of a peer's client port while the stream to the peer works.
const CHECK_CLIENT_PORT_EVERY: Duration = Duration::from_secs(30);
/// Silence over UDP is reported after so many probe intervals, or after [`GRACE`] if that is longer.
const UDP_SILENCE: u32 = 10;
/// How long a listener may take to answer `PING`.
const PING_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_CHECKS: usize = 16;

/// Result of the last check of a peer's client port.
#[derive(Clone)]
struct ClientPort {
    checked: Millis,
    problem: Option<Problem>,
}

struct PeerCheckResult {
    peer: MemberName,
    problems: Vec<Problem>,
    /// `None` if the client port was not checked this time.
    client_port: Option<ClientPort>,
}

/// Checks every peer periodically. Never returns.
pub(crate) async fn run(engine: Arc<Engine>) {
    let mut client_ports: BTreeMap<MemberName, ClientPort> = BTreeMap::new();
    loop {
        let late = engine.clock().now + CHECK_EVERY * 2;
        time::sleep(CHECK_EVERY).await;
        let clock = engine.clock();
        // After a pause of this process, all peers seem silent until their messages are read.
        if clock.now >= late {
            continue;
        }
        let mut peers = engine.node().peers().peers_to_connect(clock);
        peers.retain(|(name, _)| !engine.node().peers().is_removed(name));
        client_ports.retain(|name, _| peers.iter().any(|(peer, _)| peer == name));
        let checks = peers.into_iter().map(|(name, port)| {
            let last = client_ports.get(&name).cloned();
            let check = PeerCheck { engine: &engine, name, port, now: clock.now };
            check.run(last)
        });
        let results: Vec<PeerCheckResult> =
            stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS).collect().await;
        let mut problems = engine.node().reports().misdirected_peers();
        problems.extend(engine.node().reports().stalled_copies(clock));
        for PeerCheckResult { peer, problems: found, client_port } in results {
            problems.extend(found);
            client_ports.extend(client_port.map(|checked| (peer, checked)));
        }
        problems.extend(client_ports.values().filter_map(|checked| checked.problem.clone()));
        engine.problems().update(problems, FoundBy::Server, clock.now);
        engine.problems().update(engine.node().reports().status(clock).problems, FoundBy::Node, clock.now);
    }
}

struct PeerCheck<'a> {
    engine: &'a Engine,
    name: MemberName,
    port: u16,
    now: Millis,
}

impl PeerCheck<'_> {
    async fn run(self, last: Option<ClientPort>) -> PeerCheckResult {
        let mut result = PeerCheckResult { peer: self.name.clone(), problems: Vec::new(), client_port: None };
        let Some(link) = self.engine.links().get(&self.name) else { return result };
        let state = link.state();
        let is_down = state.down_since.is_some_and(|since| since + GRACE <= self.now);
        // A new pod gets its name only when it runs, and its stream at the next attempt after that.
        let has_had_time_to_start = state.down_since.is_some_and(|since| since + GRACE * 2 <= self.now);
        let member_state = self.member_state();
        if member_state == Some(MemberState::Away) || (state.address.is_none() && !has_had_time_to_start) {
            result.client_port = Some(ClientPort { checked: self.now, problem: None });
            return result;
        }
        result.problems.extend(self.other_name(&state));
        let addresses = match resolve(self.name.as_str(), self.port).await {
            Ok(addresses) => addresses,
            Err(error) => {
                result.client_port = Some(ClientPort { checked: self.now, problem: None });
                if has_had_time_to_start || state.down_since.is_none() {
                    result.problems.push(unresolved(self.engine.settings(), &self.name, self.port, &error));
                }
                return result;
            }
        };
        let silent_over_udp = self.silent_over_udp();
        if (is_down || silent_over_udp.is_some()) && is_unresponsive(&addresses, &self.engine.timing()).await {
            result.client_port = Some(ClientPort { checked: self.now, problem: None });
            result.problems.push(unresponsive(&self.name, self.port));
            return result;
        }
        result.problems.extend(silent_over_udp);
        if is_down {
            result.problems.push(self.check_peer_port(&addresses, &state).await);
        }
        let is_due =
            last.is_none_or(|last| last.problem.is_some() || last.checked + CHECK_CLIENT_PORT_EVERY <= self.now);
        if !self.needs_client_port(is_down) {
            result.client_port = Some(ClientPort { checked: self.now, problem: None });
        } else if is_due || is_down {
            let problem = self.check_client_port(&addresses).await;
            result.client_port = Some(ClientPort { checked: self.now, problem });
        }
        result
    }

    /// A stopping node closes its client port minutes before it exits, if its last commands take that long. An arbiter
    /// has none, and a node that is about to join may be one.
    fn needs_client_port(&self, is_down: bool) -> bool {
        let routing = self.engine.node().routing();
        let member = routing.topology.as_ref().and_then(|topology| topology.named(&self.name));
        match member.map(|member| (member.state, member.is_arbiter)) {
            _ if self.engine.identity().is_arbiter => false,
            Some((MemberState::Leaving(_), _) | (_, true)) => false,
            Some((MemberState::Down, _)) | None => is_down,
            Some(_) => true,
        }
    }

    fn member_state(&self) -> Option<MemberState> {
        Some(self.engine.node().routing().topology.as_ref()?.named(&self.name)?.state)
    }

    fn other_name(&self, state: &LinkState) -> Option<Problem> {
        let Self { name, port, .. } = self;
        let other = state.calls_itself.as_ref()?;
        let message = format!(
            "peers has '{name}:{port}', but the member there is named '{other}'; write '{other}:{port}' in peers, or start \
             it with --name {name}"
        );
        Some(Problem::new(Reason::PeerNameDiffers, format!("{name}:{port}"), message))
    }

    fn silent_over_udp(&self) -> Option<Problem> {
        let Self { name, port, now, .. } = self;
        let last = self.engine.links().last_heard_over_udp(name);
        let limit = GRACE.max(self.engine.timing().probe_interval * UDP_SILENCE);
        (last + limit <= *now).then(|| {
            let message = format!(
                "no gossip arrived from {name} over UDP for {} s; allow {port}/udp between the members (meanwhile gossip \
                 uses the TCP stream, where there is one)",
                now.since(last) / 1000
            );
            Problem::new(Reason::GossipUnreachable, format!("{name}:{port}/udp"), message)
        })
    }

    /// Diagnoses why there is no stream to the peer.
    async fn check_peer_port(&self, addresses: &[SocketAddr], state: &LinkState) -> Problem {
        let Self { name, port, .. } = self;
        let stream = match connect(addresses, connect_timeout(&self.engine.timing())).await {
            Ok(stream) => stream,
            Err(error) => return unreachable_port(Reason::PeerPortUnreachable, name, *port, &error),
        };
        if speaks_resp(stream).await {
            let message = format!(
                "peers: '{name}:{port}' names the client port {port}; peers are reached on {} (client port + 2)",
                self.engine.identity().peer_port
            );
            return Problem::new(Reason::PeerPortIsClientPort, format!("{name}:{port}"), message);
        }
        failed_stream(self.engine.settings(), name, *port, state.error.as_ref())
    }

    async fn check_client_port(&self, addresses: &[SocketAddr]) -> Option<Problem> {
        let port = self.engine.identity().client_port;
        let addresses: Vec<SocketAddr> = addresses.iter().map(|address| SocketAddr::new(address.ip(), port)).collect();
        let error = connect(&addresses, connect_timeout(&self.engine.timing())).await.err()?;
        Some(unreachable_port(Reason::ClientPortUnreachable, &self.name, port, &error))
    }
}

fn unresolved(settings: &Settings, name: &MemberName, port: u16, error: &str) -> Problem {
    let fix = if settings.is_from_operator() {
        "check that its pod runs, and that the cluster's DNS works".to_owned()
    } else {
        format!("correct it in peers, or in DNS (getent hosts {name})")
    };
    let message = format!("the name '{name}' does not resolve ({error}); {fix}");
    Problem::new(Reason::PeerUnresolved, format!("{name}:{port}"), message)
}

fn unresponsive(name: &MemberName, port: u16) -> Problem {
    let message = format!(
        "{name}:{port} accepts connections, but does not respond; check whether its process is paused, or short of CPU \
         or memory"
    );
    Problem::new(Reason::PeerUnresponsive, format!("{name}:{port}"), message)
}

/// Explains why the last attempt to open a stream failed, although the peer's port accepts connections now.
fn failed_stream(settings: &Settings, name: &MemberName, port: u16, error: Option<&LinkError>) -> Problem {
    let error = match error {
        Some(LinkError::Unreachable(error)) => {
            let message = format!(
                "{name}:{port} accepts connections now, but the last attempt to open a stream failed ({error}); if \
                 this persists, check DNS and the network for delays or packet loss"
            );
            return Problem::new(Reason::PeerPortUnreachable, format!("{name}:{port}/tcp"), message);
        }
        Some(LinkError::Connected(error)) => error,
        None => "no response yet",
    };
    let fix = if settings.is_from_operator() {
        "the operator repairs the nodes' certificates, so check that it runs"
    } else {
        "each member needs a certificate for its name, signed by the same CA (ca.crt), or all members need \
         security.insecure"
    };
    let message = format!("{name}:{port} accepts connections, but not as a member of this cluster ({error}); {fix}");
    Problem::new(Reason::PeerHandshakeFailed, format!("{name}:{port}/tcp"), message)
}

fn unreachable_port(code: Reason, name: &MemberName, port: u16, error: &io::Error) -> Problem {
    let message = format!(
        "cannot connect to {name}:{port}/tcp ({error}); is the node running there, and does a firewall allow {port}/tcp?"
    );
    Problem::new(code, format!("{name}:{port}/tcp"), message)
}

async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    let addresses: Vec<SocketAddr> = lookup_host((host, port)).await.map_err(|error| error.to_string())?.collect();
    if addresses.is_empty() { Err("no address found".to_owned()) } else { Ok(addresses) }
}

async fn connect(addresses: &[SocketAddr], limit: Duration) -> io::Result<TcpStream> {
    let connected = timeout(limit, TcpStream::connect(addresses)).await;
    connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer"))?
}

/// Whether only the peer's kernel responds. The kernel accepts a connection for a paused process, but only the process
/// closes it after EOF.
async fn is_unresponsive(addresses: &[SocketAddr], timing: &Timing) -> bool {
    let limit = connect_timeout(timing);
    let Ok(mut stream) = connect(addresses, limit).await else { return false };
    stream.shutdown().await.is_ok() && timeout(limit, stream.read(&mut [0])).await.is_err()
}

/// Whether the other end is a Redis server or a client port. A peer port answers `PING` differently or not at all.
async fn speaks_resp(mut stream: TcpStream) -> bool {
    let mut answer = [0; 16];
    let ping = async {
        stream.write_all(b"PING\r\n").await?;
        stream.read(&mut answer).await
    };
    let Ok(Ok(length)) = timeout(PING_TIMEOUT, ping).await else { return false };
    [&b"+PONG"[..], b"-NOAUTH", b"-DENIED", b"-ERR"].iter().any(|start| answer[..length].starts_with(start))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn advice_on_kubernetes_names_no_setting_and_a_dns_timeout_is_not_blamed_on_certificates() {
        let name = MemberName::from("cache-1");
        let standalone = Settings::default();
        let in_pod = Settings { generated_by: Some("operator".to_owned()), ..Settings::default() };
        assert!(unresolved(&standalone, &name, 3322, "no such host").message.contains("in peers"));
        assert!(!unresolved(&in_pod, &name, 3322, "no such host").message.contains("peers"));
        let explain = |error| failed_stream(&in_pod, &name, 3322, Some(&error)).message;
        assert!(!explain(LinkError::Unreachable("the DNS lookup timed out".to_owned())).contains("certificate"));
        assert!(explain(LinkError::Connected("unknown issuer".to_owned())).contains("the operator repairs"));
    }

    #[tokio::test]
    async fn a_client_port_is_told_from_a_silent_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut first, _) = listener.accept().await.unwrap();
            let mut received = [0; 6];
            first.read_exact(&mut received).await.unwrap();
            assert_eq!(&received, b"PING\r\n");
            first.write_all(b"+PONG\r\n").await.unwrap();
            let (_silent, _) = listener.accept().await.unwrap();
            std::future::pending::<()>().await;
        });
        let resp = connect(&[address], Duration::from_secs(1)).await.unwrap();
        assert!(speaks_resp(resp).await);
        let silent = connect(&[address], Duration::from_secs(1)).await.unwrap();
        assert!(!speaks_resp(silent).await);
    }
}

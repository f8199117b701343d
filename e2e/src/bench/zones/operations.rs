//! A rolling restart and a join across zones, under the checked load. No command may fail, and no key may be lost.
//!
//! The load runs in the first zone. Its Service spreads the connections over the nodes of all zones, so that nodes also
//! close connections whose client is a round trip away.

use crate::{
    bench::server::Server,
    load::{Load, Options, Retries},
    testbed::{Wait, program::run_successfully},
};
use anyhow::{Result, ensure};
use mizuya_settings::{DEFAULT_CLIENT_PORT, GOSSIP_PORT_OFFSET};
use mizuya_wire::admin::{MemberState, StatusReply, StatusRequest, admin_client::AdminClient};
use std::{
    fmt::Write,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};
use tokio::process::Command;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

const SERVICE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 255, 1)), DEFAULT_CLIENT_PORT);
const SETTLE_LIMIT: Duration = Duration::from_mins(1);
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Writes before and after each step.
const WRITES: u64 = 1_000;

/// Returns a line with the durations and the load's report.
pub(super) async fn roll_and_join(server: &mut Server) -> Result<String> {
    route_service_to(&server.addresses).await?;
    let mut load = Load::start(Options::new(SERVICE, Retries::Off)).await?;
    load.wait_for_writes(WRITES).await?;
    let start = Instant::now();
    for node in 0..server.addresses.len() {
        let mut others = server.addresses.clone();
        others.remove(node);
        route_service_to(&others).await?;
        server.restart(node).await?;
        wait_until_settled(server).await?;
        route_service_to(&server.addresses).await?;
    }
    let roll = start.elapsed().as_secs_f64();
    load.wait_for_writes(WRITES).await?;
    let start = Instant::now();
    server.add_node()?;
    wait_until_settled(server).await?;
    let join = start.elapsed().as_secs_f64();
    load.wait_for_writes(WRITES).await?;
    let report = load.finish(&server.addresses).await?;
    ensure!(report.is_correct() && report.errors == 0, "{report}: {:#?}", report.examples);
    Ok(format!("roll {roll:.1} s, join {join:.1} s; {report}"))
}

/// Sends the first zone's new connections to these nodes in turn, with rules like those of kube-proxy.
async fn route_service_to(nodes: &[SocketAddr]) -> Result<()> {
    let mut rules = "*nat\n".to_owned();
    for (index, node) in nodes.iter().enumerate() {
        let share = format!("-m statistic --mode nth --every {} --packet 0", nodes.len() - index);
        writeln!(rules, "-A OUTPUT -p tcp -d {} {share} -j DNAT --to-destination {node}", SERVICE.ip())?;
    }
    run_successfully(Command::new("iptables-restore"), &(rules + "COMMIT\n")).await.map(drop)
}

/// Waits until all nodes are active in the same topology, and every partition has all its copies in sync.
pub(super) async fn wait_until_settled(server: &Server) -> Result<()> {
    let is_settled = |status: &StatusReply| {
        let active = status.members.iter().filter(|member| member.state() == MemberState::Active && member.reachable);
        status.ready
            && active.count() == server.addresses.len()
            && status.partitions_under_replicated + status.partitions_unavailable + status.partitions_moving == 0
    };
    let check = async || {
        let mut epochs = Vec::new();
        for address in &server.addresses {
            let Some(status) = status(server, *address).await.ok().filter(is_settled) else { return Ok(None) };
            epochs.push(status.epoch);
        }
        Ok(epochs.iter().all(|epoch| *epoch == epochs[0]).then_some(()))
    };
    Wait::new("the nodes to settle", SETTLE_LIMIT).by_polling(check).await
}

async fn status(server: &Server, node: SocketAddr) -> Result<StatusReply> {
    let read = |file: &str| fs::read(server.folder().join(file));
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("tls.crt")?, read("tls.key")?));
    let endpoint = Endpoint::from_shared(format!("https://{}:{}", node.ip(), node.port() + GOSSIP_PORT_OFFSET))?;
    let channel = endpoint.connect_timeout(CALL_LIMIT).timeout(CALL_LIMIT).tls_config(tls)?.connect().await?;
    Ok(AdminClient::new(channel).status(StatusRequest {}).await?.into_inner())
}

//! `mizuya-node forget NAME`: asks the cluster to remove a member that will not return. Until then it counts for the
//! quorum.

use std::{
    fmt::Write,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail, ensure};
use mizuya_pki::{NODE_FILES, tls};
use mizuya_settings::{Settings, host_and_port, quorum::MemberQuorum};
use mizuya_wire::admin::{
    ForgetRequest, MemberState, MemberSummary, StatusReply, StatusRequest, admin_client::AdminClient,
};
use tokio::time::sleep;
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};

use super::listeners::load_security;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than a node takes to report that a change has timed out.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the command waits for the removal to be committed. A member that was just lost must first be declared down.
const AGREED_WITHIN: Duration = Duration::from_secs(45);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Where a node may be reached, and the name in its certificate.
struct Address {
    host: String,
    port: u16,
    name: String,
}

/// Whether a member can be removed now.
#[derive(Debug, PartialEq, Eq)]
enum Removal {
    Forget,
    /// The member doesn't answer, and will soon be declared down.
    Wait,
    Refuse(String),
}

/// Removes a member through the node of `settings` or one of its peers. Returns a message that describes the result.
pub(super) async fn forget(settings: &Settings, name: &str) -> Result<String> {
    load_security(settings)?;
    let (mut client, asked) = connect_to_any(settings).await?;
    let deadline = Instant::now() + AGREED_WITHIN;
    loop {
        let reason = match judge(&status(&mut client).await?, name, settings.member_count_quorum) {
            Removal::Refuse(reason) => bail!(reason),
            Removal::Wait => format!("{name} does not answer, but {asked} has not declared it down yet"),
            Removal::Forget => match client.forget(ForgetRequest { member: name.to_owned() }).await {
                Ok(_) => break,
                Err(refused) if refused.code() == Code::DeadlineExceeded => refused.message().to_owned(),
                Err(refused) => bail!("{asked}: {}", refused.message()),
            },
        };
        ensure!(Instant::now() < deadline, "{name} is still a member after {} s: {reason}", AGREED_WITHIN.as_secs());
        sleep(ASK_AGAIN_AFTER).await;
    }
    let left = status(&mut client).await?;
    Ok(format!(
        "{name} is no longer a member. The others are {}.\nIf nobody will use its name again, remove it from `peers` in their settings.",
        names(&left.members)
    ))
}

fn judge(status: &StatusReply, name: &str, quorum: MemberQuorum) -> Removal {
    let Some(member) = status.members.iter().chain(&status.arbiters).find(|member| member.name == name) else {
        return Removal::Refuse(format!("'{name}' is not a member; members are {}", names(&status.members)));
    };
    let leaves_pair = quorum == MemberQuorum::Auto && status.members.len() + status.arbiters.len() == 3;
    match member.state() {
        MemberState::Down | MemberState::Away if leaves_pair => Removal::Refuse(format!(
            "without {name}, the other two could not tell a failure from a network split: start its replacement \
             first. Or state member_count_quorum and repeat this command; both are needed until both have stopped"
        )),
        MemberState::Down | MemberState::Away => Removal::Forget,
        _ if !member.reachable => Removal::Wait,
        _ => Removal::Refuse(format!(
            "{name} is still running: stop it first, with SIGTERM, so that it hands over its keys; then repeat this \
             command"
        )),
    }
}

fn names(members: &[MemberSummary]) -> String {
    let name = |member: &MemberSummary| {
        let state = if member.state() == MemberState::Down { " (down)" } else { "" };
        format!("{}{state}", member.name)
    };
    members.iter().map(name).collect::<Vec<_>>().join(", ")
}

async fn status(client: &mut AdminClient<Channel>) -> Result<StatusReply> {
    let reply = client.status(StatusRequest {}).await;
    Ok(reply.map_err(|refused| anyhow!("{}", refused.message()))?.into_inner())
}

/// Connects to the first node that is a cluster member: the node of `settings`, then its peers.
async fn connect_to_any(settings: &Settings) -> Result<(AdminClient<Channel>, String)> {
    let mut failures = String::new();
    for address in addresses(settings) {
        let reason = match connect(settings, &address).await {
            Ok((client, status)) if !status.members.is_empty() => return Ok((client, status.member)),
            Ok((_, status)) => status.not_ready_because,
            Err(error) => format!("{error:#}"),
        };
        let _ = write!(failures, "\n  {}:{}: {reason}", address.host, address.port);
    }
    bail!(
        "no member of the cluster answers; start a member, or pass the settings file of a running member with \
         --config:{failures}"
    )
}

fn addresses(settings: &Settings) -> Vec<Address> {
    let bound = settings.client_address().ip();
    let host = if bound.is_unspecified() { "localhost".to_owned() } else { bound.to_string() };
    let name = settings.name.clone().unwrap_or_else(|| "localhost".to_owned());
    let own = Address { host, port: settings.gossip_port(), name };
    let peers = settings.peers.iter().filter_map(|peer| {
        let (host, port) = host_and_port(peer)?;
        Some(Address { name: host.to_owned(), host: host.to_owned(), port })
    });
    std::iter::once(own).chain(peers).collect()
}

async fn connect(settings: &Settings, address: &Address) -> Result<(AdminClient<Channel>, StatusReply)> {
    let host = if address.host.contains(':') { format!("[{}]", address.host) } else { address.host.clone() };
    let scheme = if settings.security.dir.is_some() { "https" } else { "http" };
    let mut endpoint = Endpoint::from_shared(format!("{scheme}://{host}:{}", address.port))?
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT);
    if let Some(dir) = &settings.security.dir {
        let files = mizuya_pki::read(Path::new(dir), &NODE_FILES)?;
        endpoint = endpoint.tls_config(tls::admin_client(&files, &address.name)?)?;
    }
    let mut client = AdminClient::new(endpoint.connect().await?);
    let status = status(&mut client).await?;
    Ok((client, status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_has_ended_is_forgotten() {
        let member = |name: &str, state: MemberState, reachable: bool| MemberSummary {
            name: name.to_owned(),
            state: state.into(),
            reachable,
            ..MemberSummary::default()
        };
        let members = vec![
            member("a", MemberState::Active, true),
            member("b", MemberState::Active, false),
            member("c", MemberState::Down, false),
            member("d", MemberState::Away, false),
        ];
        let status = StatusReply { members, ..StatusReply::default() };
        let three = StatusReply { members: status.members[..3].to_vec(), ..StatusReply::default() };
        assert_eq!(judge(&three, "c", MemberQuorum::Fixed(1)), Removal::Forget);
        assert!(matches!(judge(&three, "c", MemberQuorum::Auto), Removal::Refuse(it) if it.contains("network split")));

        let judge = |status, name| judge(status, name, MemberQuorum::Auto);
        assert_eq!(judge(&status, "b"), Removal::Wait);
        assert_eq!([judge(&status, "c"), judge(&status, "d")], [Removal::Forget, Removal::Forget]);
        for (name, expected) in [("a", "stop it first"), ("x", "members are a, b, c (down), d")] {
            let Removal::Refuse(reason) = judge(&status, name) else { panic!("{name}") };
            assert!(reason.contains(expected), "{reason}");
        }
    }
}

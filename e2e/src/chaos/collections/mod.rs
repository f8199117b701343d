//! A checked load of hashes, sets, sorted sets, scripts and transactions. [`group`] models the expected contents; this
//! module has the clients.

mod group;

use crate::load::connection::{Connection, Reply};
use anyhow::{Context, Result, ensure};
use group::Group;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const CLIENTS: usize = 8;
/// Elements of each client's groups. Nodes store small and large collections differently.
const GROUP_SIZES: [usize; 4] = [1, 10, 100, 600];
/// Number of changes between two checks of a group.
const CHANGES_BETWEEN_READS: usize = 25;
/// Pause after each change, which leaves most of the CPU to the pods.
const CHANGE_PAUSE: Duration = Duration::from_millis(10);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct CollectionLoad {
    clients: JoinSet<Result<Client>>,
    stop: CancellationToken,
}

#[derive(Debug)]
struct Client {
    address: SocketAddr,
    groups: Vec<Group>,
    acknowledged: usize,
}

impl CollectionLoad {
    pub(super) fn start(address: SocketAddr) -> Self {
        // An earlier load may have left its keys.
        let run: u32 = rand::random();
        let stop = CancellationToken::new();
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            let groups = GROUP_SIZES.map(|size| Group::new(&format!("{run}:{client}:{size}"), size)).into();
            clients.spawn(Client { address, groups, acknowledged: 0 }.run(stop.clone()));
        }
        Self { clients, stop }
    }

    /// Fails if a client has read something wrong so far.
    pub(super) fn require_correct(&mut self) -> Result<()> {
        self.clients.try_join_next().map_or(Ok(()), |ended| ended?.map(drop))
    }

    /// Stops writing, checks every group through each address, and returns a summary.
    pub(super) async fn finish(mut self, addresses: &[SocketAddr]) -> Result<String> {
        self.stop.cancel();
        let mut acknowledged = 0;
        let mut in_doubt = 0;
        while let Some(ended) = self.clients.join_next().await {
            let client = ended??;
            acknowledged += client.acknowledged;
            for group in &client.groups {
                in_doubt += group.changes_in_doubt();
                for address in addresses {
                    let reply = Connection::open(*address).await?.call(&group.read()).await?;
                    group.check(&reply).with_context(|| format!("through {address}"))?;
                }
            }
        }
        let summary = format!("collections: {acknowledged} changes acknowledged, {in_doubt} not");
        // Otherwise a cache that refuses all scripts, which are a third of the changes, would pass.
        ensure!(acknowledged > 4 * in_doubt, "too many changes failed; {summary}");
        Ok(format!("{summary}; none lost or half applied"))
    }
}

impl Client {
    async fn run(mut self, stop: CancellationToken) -> Result<Self> {
        while !stop.is_cancelled() {
            if let Ok(connection) = Connection::open(self.address).await {
                self.use_connection(connection, &stop).await?;
            }
            sleep(RECONNECT_PAUSE).await;
        }
        Ok(self)
    }

    /// Returns when a command fails, which faults may cause. Only wrong data is an error.
    async fn use_connection(&mut self, mut connection: Connection, stop: &CancellationToken) -> Result<()> {
        while !stop.is_cancelled() {
            self.groups.rotate_left(1);
            let group = &mut self.groups[0];
            // Read first, because the next changes may remove an element that was lost.
            let Ok(reply) = connection.call(&group.read()).await else { return Ok(()) };
            group.check(&reply)?;
            for _ in 0..CHANGES_BETWEEN_READS {
                let change = group.next_change();
                let mut refused = false;
                let sent = connection.exchange(&group.commands(change), |_, reply| refused |= is_refusal(&reply)).await;
                if sent.is_err() || refused {
                    return Ok(());
                }
                group.acknowledge(change);
                self.acknowledged += 1;
                sleep(CHANGE_PAUSE).await;
            }
        }
        Ok(())
    }
}

fn is_refusal(reply: &Reply) -> bool {
    match reply {
        Reply::Error(_) | Reply::Null => true,
        Reply::Array(replies) => replies.iter().any(is_refusal),
        _ => false,
    }
}

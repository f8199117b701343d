//! Carries out the steps that call cache nodes.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use mizuya_wire::admin::{
    ApplySettingsRequest, CordonRequest, DrainRequest, ForgetRequest, ReportEndedRequest, UncordonRequest,
};
use tracing::{debug, info};

use crate::{
    io::{
        expiring_cache::ExpiringCache,
        node_client::{NodeAddress, NodeClient, NodeError},
    },
    logic::{
        names::Identity,
        observed::{Observed, Run},
        plan::step::NodeCall,
    },
};

/// A node replies when the change is in a committed topology, which may need the election of a coordinator first.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of nodes that are tried.
const MAX_TRIES: usize = 3;

/// Calls the admin service.
pub struct NodeCaller {
    /// Opens the connections.
    pub client: NodeClient,
    /// Which run of a node was told lately that another run has ended. A node that restarts has forgotten it, and is another run.
    pub told: ExpiringCache<Told, ()>,
}

/// A report that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Told {
    node: Run,
    ended: Run,
}

impl NodeCaller {
    /// Any member accepts a call about any other, so nodes are tried until one accepts. If nodes replied when they were
    /// asked for their status, only those are tried. The member that the call is about comes last: it may be the one
    /// with a problem.
    pub async fn call(&self, observed: &Observed, call: &NodeCall) -> Result<(), NodeError> {
        let id = observed.id();
        if let NodeCall::ReportEnded(ended) = call {
            self.tell_everybody(observed, call, *ended).await;
            return Ok(());
        }
        info!(cluster = %id.name, namespace = %id.namespace, ?call, "calling the nodes");
        let replied: BTreeSet<u32> = observed.nodes.successful().map(|(ordinal, _)| ordinal).collect();
        let able = if replied.is_empty() { observed.kubernetes.running_nodes() } else { replied };
        let mut ordinals: Vec<u32> = able.into_iter().collect();
        ordinals.sort_by_key(|ordinal| Some(*ordinal) == call.member());
        let nodes = ordinals.into_iter().filter_map(|ordinal| NodeAddress::of(&observed.kubernetes, ordinal));
        let mut last_error = NodeError::NoNode;
        for node in nodes.take(MAX_TRIES) {
            match self.call_node(&node, &id, call).await {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Nobody knows which of the nodes will have to decide. Older ones don't know this call.
    async fn tell_everybody(&self, observed: &Observed, call: &NodeCall, ended: Run) {
        let id = observed.id();
        let calls = observed.nodes.successful().map(async |(member, reply)| {
            let told = Told { node: Run { member, generation: reply.generation }, ended };
            let Some(node) = NodeAddress::of(&observed.kubernetes, member) else { return };
            if self.told.get(&id.uid, told).await.is_some() {
                return;
            }
            info!(cluster = %id.name, namespace = %id.namespace, node = member, ?call, "calling a node");
            match self.call_node(&node, &id, call).await {
                Ok(()) => self.told.insert(&id.uid, told, ()).await,
                Err(error) => debug!(cluster = %id.name, namespace = %id.namespace, %error, "a report did not arrive"),
            }
        });
        join_all(calls).await;
    }

    async fn call_node(&self, node: &NodeAddress, id: &Identity, call: &NodeCall) -> Result<(), NodeError> {
        let mut client = self.client.connect(node, TIMEOUT).await?;
        let reply = match call {
            NodeCall::Cordon { member } => client.cordon(CordonRequest { member: id.member(*member) }).await,
            NodeCall::Uncordon { member } => client.uncordon(UncordonRequest { member: id.member(*member) }).await,
            NodeCall::Drain { member, intent } => {
                client.drain(DrainRequest { member: id.member(*member), intent: intent.to_wire().into() }).await
            }
            NodeCall::Forget { member } => client.forget(ForgetRequest { member: id.member(*member) }).await,
            NodeCall::ApplySettings(settings) => {
                client.apply_settings(ApplySettingsRequest { settings: Some(*settings) }).await
            }
            NodeCall::ReportEnded(Run { member, generation }) => {
                let request = ReportEndedRequest { member: id.member(*member), generation: *generation };
                return client.report_ended(request).await.map(drop).map_err(|status| node.refused(&status));
            }
        };
        reply.map(drop).map_err(|status| node.refused(&status))
    }
}

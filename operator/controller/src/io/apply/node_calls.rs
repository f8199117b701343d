//! Executes the plan steps that call cache nodes.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use mizuya_wire::admin::{
    ApplySettingsRequest, CloseRequest, CordonRequest, DrainRequest, ForgetRequest, ReportEndedRequest,
    UncordonRequest, admin_client::AdminClient,
};
use tonic::{Status, transport::Channel};
use tracing::{debug, info, warn};

use crate::{
    io::{
        expiring_cache::ExpiringCache,
        node_client::{NodeAddress, NodeClient, NodeError},
    },
    logic::{
        names::Identity,
        observed::{Incarnation, Observed},
        plan::step::NodeCall,
    },
};

/// Timeout of a call. A node replies once the change is in a committed topology, which may first need a coordinator
/// election.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of nodes to try for one call.
const MAX_TRIES: usize = 3;

/// Calls the admin service.
pub struct NodeCaller {
    pub client: NodeClient,
    /// Recently delivered `ReportEnded` calls, to avoid repeating them. Keyed by the recipient's incarnation, because a
    /// restarted node has forgotten the report.
    pub delivered_reports: ExpiringCache<DeliveredReport, ()>,
}

/// A delivered report: `node` knows that the process `ended` has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DeliveredReport {
    node: Incarnation,
    ended: Incarnation,
}

impl NodeCaller {
    /// Sends a call to the cluster. Any member accepts a call about any other, so nodes are tried until one accepts. If
    /// some nodes answered the status poll, only those are tried. The call's subject is tried last, because it may be
    /// the faulty node.
    pub async fn call(&self, observed: &Observed, call: &NodeCall) -> Result<(), NodeError> {
        let id = observed.id();
        if let NodeCall::ReportEnded(ended) = call {
            self.report_to_all_nodes(observed, call, *ended).await;
            return Ok(());
        }
        info!(cluster = %id.name, namespace = %id.namespace, ?call, "calling the nodes");
        let replied: BTreeSet<u32> = observed.nodes.successful().map(|(ordinal, _)| ordinal).collect();
        let candidates = if replied.is_empty() { observed.kubernetes.running_nodes() } else { replied };
        let mut ordinals: Vec<u32> = candidates.into_iter().collect();
        ordinals.sort_by_key(|ordinal| Some(*ordinal) == call.member());
        let nodes = ordinals.into_iter().filter_map(|ordinal| NodeAddress::of(&observed.kubernetes, ordinal));
        let mut last_error = NodeError::NoNode;
        for node in nodes.take(MAX_TRIES) {
            match self.call_node(&node, &id, call).await {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error,
            }
        }
        if *call == NodeCall::Close {
            warn!(cluster = %id.name, namespace = %id.namespace, error = %last_error, "stopping without closing first");
            return Ok(());
        }
        Err(last_error)
    }

    /// Reports an exited process to every node, since any of them may become the coordinator. Failures are only logged:
    /// the next reconcile repeats the call.
    async fn report_to_all_nodes(&self, observed: &Observed, call: &NodeCall, ended: Incarnation) {
        let id = observed.id();
        let calls = observed.nodes.successful().map(async |(member, reply)| {
            let report = DeliveredReport { node: Incarnation { member, generation: reply.generation }, ended };
            let Some(node) = NodeAddress::of(&observed.kubernetes, member) else { return };
            if self.delivered_reports.get(&id.uid, report).is_some() {
                return;
            }
            info!(cluster = %id.name, namespace = %id.namespace, node = member, ?call, "calling a node");
            match self.call_node(&node, &id, call).await {
                Ok(()) => self.delivered_reports.insert(&id.uid, report, ()),
                Err(error) => {
                    debug!(cluster = %id.name, namespace = %id.namespace, %error, "cannot report an exited process");
                }
            }
        });
        join_all(calls).await;
    }

    async fn call_node(&self, node: &NodeAddress, id: &Identity, call: &NodeCall) -> Result<(), NodeError> {
        self.client.call(node, TIMEOUT, |channel| Self::send(AdminClient::new(channel), id, call)).await
    }

    async fn send(mut client: AdminClient<Channel>, id: &Identity, call: &NodeCall) -> Result<(), Status> {
        let reply = match call {
            NodeCall::Cordon { member } => client.cordon(CordonRequest { member: id.member(*member) }).await,
            NodeCall::Uncordon { member } => client.uncordon(UncordonRequest { member: id.member(*member) }).await,
            NodeCall::Drain { member, intent } => {
                client.drain(DrainRequest { member: id.member(*member), intent: intent.to_wire().into() }).await
            }
            NodeCall::Forget { member } => client.forget(ForgetRequest { member: id.member(*member) }).await,
            NodeCall::ForgetArbiter => client.forget(ForgetRequest { member: id.arbiter_member() }).await,
            NodeCall::Close => client.close(CloseRequest {}).await,
            NodeCall::ApplySettings(settings) => {
                client.apply_settings(ApplySettingsRequest { settings: Some(*settings) }).await
            }
            NodeCall::ReportEnded(Incarnation { member, generation }) => {
                let request = ReportEndedRequest { member: id.member(*member), generation: *generation };
                return client.report_ended(request).await.map(drop);
            }
        };
        reply.map(drop)
    }
}

//! Connects to the admin service of cache nodes: mutual TLS to the pod's IP, verified against the member's name. Each
//! call opens its own connection, so that an idle operator holds none (rule O23, polls at rest).

use std::{io, time::Duration};

use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client};
use mizuya_pki::tls;
use mizuya_wire::admin::StatusReply;
use tokio::io::DuplexStream;
use tonic::transport::{Channel, Endpoint};

use super::status_reply;
use crate::logic::{
    names::Child,
    observed::{KubernetesState, PodState, secrets::HiddenFiles},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PORT_FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The client certificate is missing or incomplete.
    #[error("the operator has no usable certificate for this cluster: {0}")]
    Certificate(String),
    /// The connection failed.
    #[error("cannot connect to {address}: {cause}")]
    Connect { address: String, cause: String },
    /// The call failed or timed out.
    #[error("{member}: {cause}")]
    Refused { member: String, cause: String },
    /// No pod of the cluster runs.
    #[error("no node is running")]
    NoNode,
}

/// Where a cache node listens.
#[derive(Clone, Debug)]
pub struct NodeAddress {
    uri: String,
    member: String,
    namespace: String,
    pod: String,
    port: u16,
    /// The client certificate from the operator's Secret. Empty if that Secret is missing.
    files: HiddenFiles,
}

impl NodeAddress {
    /// Returns the address of a node, or `None` if its pod has no IP yet.
    pub fn of(kubernetes: &KubernetesState, ordinal: u32) -> Option<Self> {
        Self::of_pod(kubernetes, kubernetes.pods.get(&ordinal)?, kubernetes.id().member(ordinal))
    }

    pub fn of_arbiter(kubernetes: &KubernetesState) -> Option<Self> {
        let pod = kubernetes.arbiter.pod.as_ref().filter(|pod| pod.running)?;
        Self::of_pod(kubernetes, pod, kubernetes.id().arbiter_member())
    }

    fn of_pod(kubernetes: &KubernetesState, pod: &PodState, member: String) -> Option<Self> {
        let ip = pod.address.as_ref()?;
        let host = if ip.contains(':') { format!("[{ip}]") } else { ip.clone() };
        let port = kubernetes.cluster.spec.ports.gossip_port() as u16;
        let files = kubernetes.secrets.get(&Child::OperatorSecret).map_or_default(|it| it.client_files.clone());
        Some(Self {
            uri: format!("https://{host}:{port}"),
            member,
            namespace: kubernetes.id().namespace,
            pod: pod.name.clone(),
            port,
            files,
        })
    }

    /// Converts a gRPC error status from this node.
    fn refused(&self, status: &tonic::Status) -> NodeError {
        NodeError::Refused { member: self.member.clone(), cause: format!("{:?}: {}", status.code(), status.message()) }
    }
}

/// How nodes are reached.
#[derive(Clone)]
pub enum NodeClient {
    /// Directly, at the pod's IP.
    Direct,
    /// By port forwarding through the API server, for programs outside the Kubernetes cluster.
    PortForward(Client),
}

impl NodeClient {
    /// Asks a node for its status.
    pub async fn status(&self, node: &NodeAddress, timeout: Duration) -> Result<StatusReply, NodeError> {
        self.call(node, timeout, status_reply::call).await
    }

    /// Connects to a node, and makes a call. `timeout` covers the whole reply, and not only its headers.
    pub async fn call<T, F: Future<Output = Result<T, tonic::Status>>>(
        &self,
        node: &NodeAddress,
        timeout: Duration,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, NodeError> {
        let reply = tokio::time::timeout(timeout, call(self.connect(node).await?)).await;
        reply
            .unwrap_or_else(|_| Err(tonic::Status::cancelled("Timeout expired")))
            .map_err(|status| node.refused(&status))
    }

    async fn connect(&self, node: &NodeAddress) -> Result<Channel, NodeError> {
        let failed =
            |error: &dyn std::error::Error| NodeError::Connect { address: node.uri.clone(), cause: with_causes(error) };
        let tls = tls::admin_client(&node.files.0, &node.member)
            .map_err(|error| NodeError::Certificate(error.to_string()))?;
        let endpoint = Endpoint::from_shared(node.uri.clone()).and_then(|endpoint| endpoint.tls_config(tls));
        let endpoint = endpoint.map_err(|e| failed(&e))?;
        let connecting = match self {
            // The endpoint's own timeout does not cover the TLS handshake.
            Self::Direct => {
                tokio::time::timeout(CONNECT_TIMEOUT * 2, endpoint.connect_timeout(CONNECT_TIMEOUT).connect()).await
            }
            Self::PortForward(client) => {
                let pods = Api::namespaced(client.clone(), &node.namespace);
                let node = node.clone();
                let connector =
                    tower::service_fn(move |_| Box::pin(forward(pods.clone(), node.pod.clone(), node.port)));
                tokio::time::timeout(PORT_FORWARD_TIMEOUT, endpoint.connect_with_connector(connector)).await
            }
        };
        let channel =
            connecting.map_err(|_| NodeError::Connect { address: node.uri.clone(), cause: "timed out".to_owned() })?;
        channel.map_err(|e| failed(&e))
    }
}

async fn forward(pods: Api<Pod>, pod: String, port: u16) -> io::Result<TokioIo<DuplexStream>> {
    let mut forwarder = pods.portforward(&pod, &[port]).await.map_err(io::Error::other)?;
    forwarder.take_stream(port).map(TokioIo::new).ok_or_else(|| io::Error::other("the port was not forwarded"))
}

/// Formats an error with its chain of causes, because tonic's outermost message is only "transport error".
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

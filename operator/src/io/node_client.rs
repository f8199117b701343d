//! Connections to the admin service of the cache nodes: mutual TLS to the address of the pod, under the member's own
//! name. Each call has its own connection, so that the operator holds none at rest (rule O23, polls at rest).

use std::{sync::Arc, time::Duration};

use mizuya_wire::admin::admin_client::AdminClient;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity as TlsIdentity};

use super::{certificates::Files, expiring_cache::ExpiringCache};
use crate::logic::{
    children::secrets::{CA_CERTIFICATE, CERTIFICATE, KEY},
    names::Child,
    observed::KubernetesState,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The client certificate is missing or incomplete.
    #[error("the operator has no usable certificate for this cluster: {0}")]
    Certificate(String),
    /// Address and cause.
    #[error("cannot connect to {0}: {1}")]
    Connect(String, String),
    /// Member, and its reply or "timed out".
    #[error("{0}: {1}")]
    Refused(String, String),
    /// No pod of the cluster runs.
    #[error("no node is running")]
    NoNode,
}

/// Where a cache node listens.
#[derive(Clone, Debug)]
pub struct NodeAddress {
    cluster_uid: String,
    uri: String,
    member: String,
}

impl NodeAddress {
    /// None if the pod has no IP address yet.
    pub fn of(kubernetes: &KubernetesState, ordinal: u32) -> Option<Self> {
        let id = kubernetes.id();
        let ip = kubernetes.pods.get(&ordinal)?.address.as_ref()?;
        let host = if ip.contains(':') { format!("[{ip}]") } else { ip.clone() };
        let port = kubernetes.cluster.spec.ports.gossip_port();
        Some(Self { uri: format!("https://{host}:{port}"), member: id.member(ordinal), cluster_uid: id.uid })
    }

    /// The error for a status that this node replied.
    pub fn refused(&self, status: &tonic::Status) -> NodeError {
        NodeError::Refused(self.member.clone(), format!("{:?}: {}", status.code(), status.message()))
    }
}

/// Connects with the client certificate of each cluster.
pub struct NodeClient {
    secrets: Arc<ExpiringCache<Child, Files>>,
}

impl NodeClient {
    /// `secrets` must have the operator's Secret of a cluster before its nodes are called.
    pub fn new(secrets: Arc<ExpiringCache<Child, Files>>) -> Self {
        Self { secrets }
    }

    /// `timeout` is for one call.
    pub async fn connect(&self, node: &NodeAddress, timeout: Duration) -> Result<AdminClient<Channel>, NodeError> {
        let failed = |error: &dyn std::error::Error| NodeError::Connect(node.uri.clone(), with_causes(error));
        let tls = self.tls(&node.cluster_uid).await?;
        let endpoint = Endpoint::from_shared(node.uri.clone())
            .and_then(|endpoint| endpoint.tls_config(tls.domain_name(node.member.clone())))
            .map_err(|e| failed(&e))?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(timeout);
        // The endpoint's own timeout does not cover the TLS handshake.
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT * 2, endpoint.connect()).await;
        let channel = connecting
            .map_err(|_| NodeError::Connect(node.uri.clone(), "timed out".to_owned()))?
            .map_err(|e| failed(&e))?;
        Ok(AdminClient::new(channel))
    }

    async fn tls(&self, cluster_uid: &str) -> Result<ClientTlsConfig, NodeError> {
        let files = self.secrets.get(cluster_uid, Child::OperatorSecret).await;
        let files = files.ok_or_else(|| NodeError::Certificate("the Secret was not read yet".to_owned()))?;
        let file = |name: &str| {
            files.get(name).cloned().ok_or_else(|| NodeError::Certificate(format!("the Secret has no '{name}'")))
        };
        Ok(ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(file(CA_CERTIFICATE)?))
            .identity(TlsIdentity::from_pem(file(CERTIFICATE)?, file(KEY)?)))
    }
}

/// An error with its causes: the outermost message of a transport error is only "transport error".
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let inner_text = inner.to_string();
        if !text.contains(&inner_text) {
            text.push_str(": ");
            text.push_str(&inner_text);
        }
        cause = inner.source();
    }
    text
}

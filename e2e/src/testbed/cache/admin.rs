//! Queries the admin service of a cache's nodes.

use super::Cache;
use anyhow::{Context, Result, ensure};
use mizuya_wire::admin::admin_client::AdminClient;
use mizuya_wire::admin::{StatusReply, StatusRequest, TopologyReply, TopologyRequest};
use redis_protocol::redis_keyslot;
use std::time::Duration;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// Where nodes accept connections from each other and the operator.
const ADMIN_PORT: u16 = 3322;
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Hash slots, as the Redis Cluster specification defines them.
const SLOTS: usize = 16_384;

/// An admin client of one node.
pub type Node = AdminClient<Channel>;

/// How a client authenticates to the admin service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The certificate of the cache's operator.
    Operator,
    /// No certificate.
    None,
}

impl Cache {
    /// A client of a pod's admin service. It connects when it is first used.
    pub async fn admin_client(&self, pod: &str, credentials: Credentials) -> Result<Node> {
        let files = self.secret_files(&self.operator_secret()).await?;
        let part = |name| mizuya_pki::file(&files, name);
        let server = format!("{pod}.{}-peers.{}.svc", self.name, self.namespace);
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(part("ca.crt")?)).domain_name(server);
        if credentials == Credentials::Operator {
            tls = tls.identity(Identity::from_pem(part("tls.crt")?, part("tls.key")?));
        }
        let address = self.reachable_address(pod, ADMIN_PORT).await?;
        let endpoint = Endpoint::from_shared(format!("https://{address}"))?
            .connect_timeout(CALL_LIMIT)
            .timeout(CALL_LIMIT)
            .tls_config(tls)?;
        Ok(AdminClient::new(endpoint.connect_lazy()))
    }

    /// The status that one node reports: its own, and its view of the others.
    pub async fn node_status(&self, pod: &str) -> Result<StatusReply> {
        let mut node = self.admin_client(pod, Credentials::Operator).await?;
        let reply = node.status(StatusRequest {}).await.with_context(|| format!("{pod} reports no status"))?;
        Ok(reply.into_inner())
    }

    /// Returns [`Self::node_status`] of every node, in the order of the pods' ordinals. Fails without pods.
    pub async fn node_statuses(&self) -> Result<Vec<StatusReply>> {
        let mut statuses = Vec::new();
        for pod in self.pod_names().await? {
            statuses.push(self.node_status(&pod).await?);
        }
        ensure!(!statuses.is_empty(), "{} has no pods", self.name);
        Ok(statuses)
    }

    /// Returns each node's generation, which changes when its process restarts.
    pub async fn incarnations(&self) -> Result<Vec<u64>> {
        Ok(self.node_statuses().await?.iter().map(|status| status.generation).collect())
    }

    /// The topology that one node uses: which members own which partitions.
    pub async fn topology(&self, pod: &str) -> Result<TopologyReply> {
        let mut node = self.admin_client(pod, Credentials::Operator).await?;
        Ok(node.table(TopologyRequest {}).await.with_context(|| format!("{pod} reports no topology"))?.into_inner())
    }
}

/// Returns a pod's index in the topology's member list. Partitions refer to their owners by this index.
pub fn member_index(topology: &TopologyReply, pod: &str) -> Option<u32> {
    let first_label = |member: &String| member.split('.').next().unwrap_or_default().to_owned();
    topology.members.iter().position(|member| first_label(member) == pod).map(|index| index as u32)
}

/// The members that have in-sync copies of a key, the primary first.
pub fn owners<'a>(topology: &'a TopologyReply, key: &str) -> &'a [u32] {
    let partition = usize::from(redis_keyslot(key.as_bytes())) * topology.partitions.len() / SLOTS;
    &topology.partitions[partition].in_sync
}

//! Sends invalidations to the cache nodes, over their admin service.

use std::{collections::BTreeSet, future::ready, path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use futures::{Stream, StreamExt, stream::FuturesUnordered};
use mizuya_pki::{CA_CERTIFICATE, CERTIFICATE, KEY, tls};
use mizuya_settings::invalidation::{EVERY_TAG, Settings};
use mizuya_wire::admin::{InvalidateRequest, StatusReply, StatusRequest, StreamPosition, admin_client::AdminClient};
use tokio::{
    net::lookup_host,
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tonic::transport::{Channel, Endpoint};

use super::row_changes::Ended;

/// Includes the TLS handshake, because the kernel accepts connections for a paused node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a node takes to answer when a replica is unresponsive.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call is retried before the change stream is restarted.
const RETRY_LIMIT: Duration = Duration::from_secs(20);
/// Maximum number of prefixes and tags per call, each of which touches every partition. Above it, they are widened to
/// fewer.
const MOST_FOR_ALL_PARTITIONS: usize = 200;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(200);

/// The nodes of one cache.
pub(crate) struct Nodes {
    name: String,
    port: u16,
    /// Read for each connection, to pick up renewed certificates.
    security_dir: PathBuf,
    /// A connection to one node, reused until it fails.
    connection: Mutex<Option<AdminClient<Channel>>>,
}

impl Nodes {
    pub(crate) fn new(settings: &Settings) -> Self {
        let security_dir = PathBuf::from(&settings.security_dir);
        Self { name: settings.nodes.clone(), port: settings.peer_port, security_dir, connection: Mutex::default() }
    }

    /// Invalidates keys, prefixes and tags. Returns once the replicas have the invalidation too.
    pub(crate) async fn invalidate(&self, ended: Ended) -> Result<()> {
        // Nodes would take an empty request for an empty list of problems.
        if ended.is_empty() {
            return Ok(());
        }
        let (prefixes, shorter): (Vec<_>, BTreeSet<_>) = ended.prefixes.into_iter().unzip();
        let mut request = InvalidateRequest {
            keys: ended.keys.into_iter().map(Into::into).collect(),
            prefixes: prefixes.into_iter().map(Into::into).collect(),
            problems: Vec::new(),
            tags: ended.tags.into_iter().map(Into::into).collect(),
        };
        // Nodes accept the prefixes of templates and the empty tag, however many invalidations clients have sent.
        let take_fewer = |request: &mut InvalidateRequest| {
            request.prefixes = shorter.iter().cloned().map(Into::into).collect();
            request.tags.truncate(1);
            request.tags.iter_mut().for_each(|tag| *tag = Bytes::from_static(EVERY_TAG));
        };
        let mut is_widened = request.prefixes.len() + request.tags.len() > MOST_FOR_ALL_PARTITIONS;
        if is_widened {
            take_fewer(&mut request);
        }
        let end = Instant::now() + RETRY_LIMIT;
        loop {
            let Err(error) = self.call(request.clone()).await else { return Ok(()) };
            if Instant::now() > end {
                return Err(error);
            }
            if !is_widened && error.to_string().starts_with("OVERLOADED") {
                take_fewer(&mut request);
                is_widened = true;
                continue;
            }
            tracing::warn!("cannot invalidate keys, trying again: {error:#}");
            sleep(PAUSE_AFTER_ERROR).await;
        }
    }

    async fn call(&self, request: InvalidateRequest) -> Result<()> {
        let mut connection = self.connection.lock().await;
        let mut client = match connection.take() {
            Some(client) => client,
            None => self.connect_to_any().await?,
        };
        client.invalidate(request).await.map_err(|status| anyhow!("{}", status.message()))?;
        *connection = Some(client);
        Ok(())
    }

    /// Whether any node serves clients, and is not shutting down.
    pub(crate) async fn is_any_ready(&self) -> bool {
        self.statuses().await.any(|status| ready(status.ready)).await
    }

    /// Returns the positions that the reachable nodes have saved.
    pub(crate) async fn stream_positions(&self) -> Vec<StreamPosition> {
        self.statuses().await.filter_map(|status| ready(status.stream_position)).collect().await
    }

    /// Asks all nodes at once, and leaves out those that don't answer.
    async fn statuses(&self) -> impl Stream<Item = StatusReply> {
        let status = move |address| async move {
            anyhow::Ok(self.connect(address).await?.status(StatusRequest::default()).await?.into_inner())
        };
        let calls: FuturesUnordered<_> = self.addresses().await.unwrap_or_default().into_iter().map(status).collect();
        calls.filter_map(|status| ready(status.ok()))
    }

    async fn connect_to_any(&self) -> Result<AdminClient<Channel>> {
        let mut last = anyhow!("{} has no addresses: no cache node is running", self.name);
        for address in self.addresses().await? {
            match self.connect(address).await {
                Ok(client) => return Ok(client),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    pub(crate) async fn addresses(&self) -> Result<Vec<std::net::SocketAddr>> {
        let found = lookup_host((self.name.as_str(), self.port)).await;
        Ok(found.with_context(|| format!("cannot resolve {}", self.name))?.collect())
    }

    pub(crate) async fn connect(&self, address: std::net::SocketAddr) -> Result<AdminClient<Channel>> {
        let files = mizuya_pki::read(&self.security_dir, &[CA_CERTIFICATE, CERTIFICATE, KEY])?;
        let endpoint = Endpoint::from_shared(format!("https://{address}"))?
            .tls_config(tls::admin_client(&files, &self.name)?)?
            .timeout(CALL_TIMEOUT);
        let failed = || format!("cannot connect to {address}");
        let channel = timeout(CONNECT_TIMEOUT, endpoint.connect()).await.with_context(failed)?.with_context(failed)?;
        Ok(AdminClient::new(channel))
    }
}

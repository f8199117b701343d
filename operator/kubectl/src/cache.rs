//! Finds a CacheCluster, and connects to its pods.

use std::{env, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, client::conn::http1::handshake, header};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{ResourceExt, api::ListParams};
use mizuya_api::{CacheCluster, CacheClusterSpec, TlsMode};
use mizuya_operator::logic::{names::Identity, observed::pod::PodState};
use mizuya_pki::{
    CA_CERTIFICATE, CERTIFICATE, file,
    tls::{mutual_client, unverified_client},
};
use mizuya_settings::credentials::{DEFAULT_USER, Files};
use mizuya_wire::{admin::CacheActivity, stats::Stats};
use rand::seq::IndexedRandom;
use redis::{AsyncConnectionConfig, ProtocolVersion, RedisConnectionInfo, aio::MultiplexedConnection, cmd};
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{io::DuplexStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;

use crate::{
    kubernetes::Kubernetes,
    login::{self, ConnectionUse, LoginFlags, PASSWORD_VARIABLE},
    output::mask::mask_activity,
    stats_reply,
};

/// A connection to a client port, with TLS if the cache requires it.
type ClientStream = Either<DuplexStream, TlsStream<DuplexStream>>;

/// Long enough to transfer a batch of values over a slow network.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A pod on a lost machine must not delay the report about the other pods for long.
const POD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct CacheName {
    /// Name of the CacheCluster [default: the only one in the namespace]
    #[arg(value_name = "CACHE")]
    pub(crate) name: Option<String>,
}

pub(crate) struct Cache {
    pub(crate) kubernetes: Kubernetes,
    pub(crate) object: CacheCluster,
    pub(crate) id: Identity,
    login: LoginFlags,
}

pub(crate) async fn list(kubernetes: &Kubernetes) -> Result<Vec<CacheCluster>> {
    let caches = kubernetes.request(kubernetes.api().list(&ListParams::default())).await;
    match caches {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 404) => {
            bail!("this Kubernetes cluster has no CacheCluster resource: install Mizuya, or choose another --context")
        }
        caches => Ok(caches.context("cannot list CacheClusters")?.items),
    }
}

impl Cache {
    /// Finds the named CacheCluster, or the only one in the namespace if `name` is `None`. Accepts `NAME`, and
    /// `cc/NAME` as kubectl does.
    pub(crate) async fn find(kubernetes: &Kubernetes, name: Option<&str>) -> Result<Self> {
        let namespace = &kubernetes.namespace;
        // Such a word is not repeated, because it may contain a password.
        ensure!(name.is_none_or(|name| !name.contains([':', '@'])), "expected a CacheCluster's name, not an address");
        let name = name.and_then(|name| name.rsplit('/').next());
        if let Some(name) = name {
            let object = kubernetes.request(kubernetes.api().get_opt(name)).await;
            if let Some(object) = object.with_context(|| format!("cannot read CacheCluster {namespace}/{name}"))? {
                return Ok(Self::new(kubernetes, object));
            }
        }
        let mut caches = list(kubernetes).await?;
        let names = caches.iter().map(ResourceExt::name_any).collect::<Vec<_>>().join(", ");
        match (name, caches.len()) {
            (_, 0) => bail!(
                "the namespace {namespace} has no CacheCluster: `kubectl get cc -A` lists all caches, and -n selects a \
                 namespace"
            ),
            (Some(name), _) => bail!("the namespace {namespace} has no CacheCluster {name}, only {names}"),
            (None, 1) => Ok(Self::new(kubernetes, caches.remove(0))),
            (None, _) => bail!("the namespace {namespace} has several caches: name one of {names}"),
        }
    }

    fn new(kubernetes: &Kubernetes, mut object: CacheCluster) -> Self {
        if object.status.as_ref().is_some_and(|status| status.internal.has_default_password) {
            object.spec.auth.get_or_insert_default();
        }
        Self { kubernetes: kubernetes.clone(), id: Identity::of(&object), object, login: LoginFlags::default() }
    }

    pub(crate) fn with_login(self, login: &LoginFlags) -> Self {
        Self { login: login.clone(), ..self }
    }

    pub(crate) fn spec(&self) -> &CacheClusterSpec {
        &self.object.spec
    }

    /// Lists the pods, ordered by ordinal.
    pub(crate) async fn pods(&self) -> Result<Vec<Pod>> {
        let selection = ListParams::default().labels(&self.id.selector());
        let pods = self.kubernetes.request(self.kubernetes.api::<Pod>().list(&selection)).await;
        let mut pods = pods.context("cannot list the pods")?.items;
        pods.sort_by_key(|pod| self.id.ordinal_of_pod(&pod.name_any()));
        Ok(pods)
    }

    /// Picks a random ready pod.
    pub(crate) async fn ready_pod(&self) -> Result<String> {
        let ready: Vec<PodState> = self.pods().await?.iter().map(PodState::of).filter(PodState::is_serving).collect();
        let none = || {
            format!("no pod is ready: `kubectl mizuya doctor {} {}` says why", self.id.name, self.kubernetes.scope())
        };
        Ok(ready.choose(&mut rand::rng()).with_context(none)?.name.clone())
    }

    /// Connects to a port of any ready pod.
    pub(crate) async fn stream(&self, port: i32) -> Result<ClientStream> {
        let pod = self.ready_pod().await?;
        let tls = self.required_tls().await?;
        self.forward_as_client(&pod, port, tls).await
    }

    async fn forward_as_client(&self, pod: &str, port: i32, tls: Option<ClientConfig>) -> Result<ClientStream> {
        let stream = self.kubernetes.forward(pod, port).await?;
        let Some(tls) = tls else { return Ok(Either::Left(stream)) };
        let name = ServerName::try_from(format!("{}.{}.svc", self.id.name, self.id.namespace))?;
        Ok(Either::Right(TlsConnector::from(Arc::new(tls)).connect(name, stream).await?))
    }

    /// Reads a pod's `/_stats`, which needs no login and also works while the pod is not ready.
    pub(crate) async fn stats(&self, pod: &str) -> Result<Stats> {
        let read = async {
            let stream = self.kubernetes.forward(pod, self.spec().ports.http).await?;
            let (mut sender, driver) = handshake(TokioIo::new(stream)).await?;
            tokio::spawn(driver);
            let request = Request::get("/_stats").header(header::HOST, "localhost").body(Empty::<Bytes>::new())?;
            let response = sender.send_request(request).await.context("the HTTP port does not answer")?;
            ensure!(response.status().is_success(), "/_stats returns {}", response.status());
            let body = Limited::new(response.into_body(), stats_reply::MAX_BYTES).collect().await;
            stats_reply::parse(&body.map_err(|error| anyhow!(error))?.to_bytes())
        };
        timeout(POD_TIMEOUT, read).await.map_err(|_| anyhow!("no answer in {POD_TIMEOUT:?}"))?
    }

    /// Connects to any ready pod as a Redis client.
    pub(crate) async fn connect(&self, purpose: ConnectionUse) -> Result<MultiplexedConnection> {
        self.connect_with(purpose, ProtocolVersion::RESP2, connection_config()).await
    }

    pub(crate) async fn connect_with(
        &self,
        purpose: ConnectionUse,
        protocol: ProtocolVersion,
        config: AsyncConnectionConfig,
    ) -> Result<MultiplexedConnection> {
        let pod = self.ready_pod().await?;
        let login = self.login(purpose).await?.set_protocol(protocol);
        let tls = self.required_tls().await?;
        let port = self.spec().ports.client;
        let open = async {
            let stream = self.forward_as_client(&pod, port, tls).await?;
            let (connection, driver) = MultiplexedConnection::new_with_config(&login, stream, config).await?;
            tokio::spawn(driver);
            anyhow::Ok(connection)
        };
        let connection = timeout(RESPONSE_TIMEOUT, open).await.unwrap_or_else(|late| Err(late.into()));
        connection.with_context(|| format!("cannot connect to {pod}"))
    }

    /// Returns the TLS configuration, or `None` if the cache accepts plaintext clients.
    ///
    /// It doesn't verify the pod's certificate, whose CA may be known only to pods. This is safe because the connection
    /// is a port forward through the verified API server.
    async fn required_tls(&self) -> Result<Option<ClientConfig>> {
        let Some(tls) = self.spec().tls.as_ref().filter(|tls| tls.mode == TlsMode::Required) else { return Ok(None) };
        let mut config = unverified_client()?;
        if tls.require_client_certificate {
            let missing = || format!("{} requires a client certificate: add --cache-certificate SECRET", self.id.name);
            let name = self.login.cache_certificate.as_ref().with_context(missing)?;
            let mut files = self.secret(name).await?;
            let unusable = || format!("the Secret {name} has no usable certificate");
            // `mutual_client` requires a CA file, although only its client certificate is used here.
            files.insert(CA_CERTIFICATE.to_owned(), file(&files, CERTIFICATE).with_context(unusable)?.to_vec());
            config.client_auth_cert_resolver = mutual_client(&files).with_context(unusable)?.client_auth_cert_resolver;
        }
        Ok(Some(config))
    }

    async fn login(&self, purpose: ConnectionUse) -> Result<RedisConnectionInfo> {
        let login = RedisConnectionInfo::default().set_lib_name("kubectl-mizuya", env!("CARGO_PKG_VERSION"));
        let Some(auth) = &self.spec().auth else {
            ensure!(self.login.cache_user.is_none(), "{} has no users (spec.auth): remove --cache-user", self.id.name);
            return Ok(login);
        };
        if let Ok(password) = env::var(PASSWORD_VARIABLE) {
            let user = self.login.cache_user.as_deref().unwrap_or(DEFAULT_USER);
            return Ok(login.set_username(user).set_password(password));
        }
        let user = self.login.user(auth, purpose);
        if auth.allow_anonymous && user.is_none_or(|user| user == DEFAULT_USER) {
            return Ok(login);
        }
        let name = &self.id.users_secret(auth);
        let secret =
            self.secret(name).await.with_context(|| format!("no password ({PASSWORD_VARIABLE} is not set)"))?;
        let found = login::credentials(&secret, user, purpose).map_err(|error| anyhow!("the Secret {name} {error}"))?;
        Ok(login.set_username(found.user).set_password(found.password))
    }

    async fn secret(&self, name: &str) -> Result<Files> {
        let secret = self.kubernetes.request(self.kubernetes.api::<Secret>().get(name)).await;
        let data = secret.with_context(|| format!("cannot read the Secret {name}"))?.data.unwrap_or_default();
        Ok(data.into_iter().map(|(name, content)| (name, content.0)).collect())
    }
}

/// Reads `ACTIVITY` repeatedly over one connection, and reconnects after a failure.
#[derive(Default)]
pub(crate) struct ActivityReader {
    connection: Option<MultiplexedConnection>,
    /// A rejection of the command. It is not retried, because the node logs each rejected command.
    refusal: Option<String>,
    shows_secrets: bool,
}

impl ActivityReader {
    /// Returns a reader that doesn't [mask](mask_activity) the keys.
    pub(crate) fn unmasked() -> Self {
        Self { shows_secrets: true, ..Self::default() }
    }

    pub(crate) async fn read(&mut self, cache: &Cache) -> Result<CacheActivity> {
        if let Some(refusal) = &self.refusal {
            bail!(refusal.clone());
        }
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => cache.connect(ConnectionUse::Activity).await?,
        };
        let reply = timeout(POD_TIMEOUT, cmd("ACTIVITY").query_async::<Vec<u8>>(&mut connection)).await;
        match reply.map_err(|_| anyhow!("no answer to ACTIVITY in {POD_TIMEOUT:?}"))? {
            Ok(json) => {
                self.connection = Some(connection);
                let mut activity = serde_json::from_slice(&json)
                    .context("cannot parse ACTIVITY: use the plugin version that matches the nodes")?;
                if !self.shows_secrets {
                    mask_activity(&mut activity);
                }
                Ok(activity)
            }
            Err(error) if error.code() == Some("NOPERM") => {
                let refusal =
                    "this user may not run ACTIVITY: choose a --cache-user with the permissions `%R~* +activity`";
                bail!(self.refusal.insert(refusal.to_owned()).clone())
            }
            Err(error) => Err(error).context("ACTIVITY failed"),
        }
    }
}

pub(crate) fn connection_config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(Some(RESPONSE_TIMEOUT))
        .set_response_timeout(Some(RESPONSE_TIMEOUT))
}

//! Connections to the pods of a CacheCluster.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::{
    Api, Client, Config, ResourceExt,
    api::ListParams,
    config::{KubeConfigOptions, Kubeconfig},
};
use mizuya_api::{Auth, CacheCluster, CacheClusterSpec, TlsMode};
use mizuya_operator::logic::{names::Identity, observed::pod::PodState};
use mizuya_pki::tls::unverified_client;
use rand::seq::IndexedRandom;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, aio::MultiplexedConnection};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio_rustls::TlsConnector;

/// Clients that name no user are this one.
pub(crate) const DEFAULT_USER: &str = "default";
/// Enough for a batch of values over a slow line.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Which CacheCluster, and who asks for it. What is left out is taken from the kubeconfig.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place<'a> {
    pub(crate) context: Option<&'a str>,
    pub(crate) namespace: Option<&'a str>,
    pub(crate) name: &'a str,
    /// Of `spec.auth`.
    pub(crate) user: &'a str,
}

pub(crate) struct Cache {
    client: Client,
    object: CacheCluster,
    id: Identity,
    user: String,
}

/// Connects to the Kubernetes cluster of a context in the kubeconfig, or of the current one.
pub(crate) async fn connect(context: Option<&str>) -> Result<Client> {
    let config = match context {
        None => Config::infer().await.context("cannot read the kubeconfig")?,
        Some(context) => {
            let options = KubeConfigOptions { context: Some(context.to_owned()), ..KubeConfigOptions::default() };
            Config::from_custom_kubeconfig(Kubeconfig::read()?, &options).await?
        }
    };
    Ok(Client::try_from(config)?)
}

impl Cache {
    pub(crate) async fn find(place: Place<'_>) -> Result<Self> {
        let client = connect(place.context).await?;
        let namespace = place.namespace.unwrap_or(client.default_namespace()).to_owned();
        let caches: Api<CacheCluster> = Api::namespaced(client.clone(), &namespace);
        let missing = || format!("cannot read CacheCluster {} in the namespace {namespace}", place.name);
        let object = caches.get(place.name).await.with_context(missing)?;
        Ok(Self { id: Identity::of(&object), client, object, user: place.user.to_owned() })
    }

    pub(crate) fn spec(&self) -> &CacheClusterSpec {
        &self.object.spec
    }

    /// Through the API server, as `kubectl port-forward` does.
    pub(crate) async fn stream(&self, port: i32) -> Result<DuplexStream> {
        let port = u16::try_from(port)?;
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &self.id.namespace);
        let found = pods.list(&ListParams::default().labels(&self.id.selector())).await?;
        let states: Vec<PodState> = found.iter().map(PodState::of).collect();
        let ready: Vec<&PodState> = states.iter().filter(|pod| pod.ready && !pod.terminating).collect();
        let none = || format!("no pod is ready: `kubectl describe cc {}` shows why", self.id.name);
        let pod = ready.choose(&mut rand::rng()).with_context(none)?;
        let refused =
            || format!("cannot connect to {}: this needs the rights to get and to create pods/portforward", pod.name);
        let mut forwarder = pods.portforward(&pod.name, &[port]).await.with_context(refused)?;
        forwarder.take_stream(port).context("the port was just requested")
    }

    /// As a Redis client.
    pub(crate) async fn connect(&self) -> Result<MultiplexedConnection> {
        let spec = self.spec();
        let login = self.login().await?;
        let stream = self.stream(spec.ports.client).await?;
        let Some(tls) = spec.tls.as_ref().filter(|tls| tls.mode == TlsMode::Required) else {
            return open(&login, stream).await;
        };
        ensure!(
            !tls.require_client_certificate,
            "{} accepts only clients with a certificate, and this command has none: set spec.tls.mode to optional meanwhile",
            self.id.name
        );
        let name = ServerName::try_from(format!("{}.{}.svc", self.id.name, self.id.namespace))?;
        // The API server has been verified, and it leads to no other pod. The certificate's authority may be known to pods only.
        let stream = TlsConnector::from(Arc::new(unverified_client()?)).connect(name, stream).await?;
        open(&login, stream).await
    }

    async fn login(&self) -> Result<RedisConnectionInfo> {
        let login = RedisConnectionInfo::default();
        let needs_none = |auth: &Auth| auth.allow_anonymous && self.user == DEFAULT_USER;
        let Some(auth) = self.spec().auth.as_ref().filter(|auth| !needs_none(auth)) else { return Ok(login) };
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &self.id.namespace);
        let unreadable = || format!("cannot read the Secret {} with the passwords", auth.secret_name);
        let secret = secrets.get(&auth.secret_name).await.with_context(unreadable)?;
        let passwords = secret.data.as_ref().and_then(|users| users.get(&self.user));
        let unknown = || format!("the Secret {} has no user {}", secret.name_any(), self.user);
        let passwords = String::from_utf8(passwords.with_context(unknown)?.0.clone())?;
        let password = passwords.lines().next().unwrap_or_default();
        Ok(login.set_username(&self.user).set_password(password))
    }
}

async fn open(
    login: &RedisConnectionInfo,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<MultiplexedConnection> {
    let (connection, driver) = MultiplexedConnection::new_with_config(login, stream, connection_config()).await?;
    tokio::spawn(driver);
    Ok(connection)
}

pub(crate) fn connection_config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new().set_response_timeout(Some(RESPONSE_TIMEOUT))
}

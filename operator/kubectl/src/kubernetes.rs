//! The flags that all kubectl commands have, and the connection to the API server that they select.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use hyper::Uri;
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api, Client, Config, Resource,
    config::{AuthInfo, KubeConfigOptions, Kubeconfig, KubeconfigError},
    core::NamespaceResourceScope,
};
use mizuya_operator::io::api_client::{self, Proxy};
use mizuya_settings::parse_duration;
use tokio::{io::DuplexStream, time::timeout};

use crate::input;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

// The short help leaves out the flags that are rarely needed.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct KubectlFlags {
    /// Namespace of the cache [default: from the kubeconfig]
    #[arg(short, long, global = true)]
    pub(crate) namespace: Option<String>,
    /// Context in the kubeconfig
    #[arg(long, global = true)]
    pub(crate) context: Option<String>,
    /// Path of the kubeconfig
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Cluster in the kubeconfig
    #[arg(long, global = true, hide_short_help = true)]
    cluster: Option<String>,
    /// User in the kubeconfig
    #[arg(long, global = true, hide_short_help = true)]
    user: Option<String>,
    /// User to impersonate
    #[arg(long = "as", global = true, hide_short_help = true, value_name = "USER")]
    impersonate: Option<String>,
    /// Group to impersonate; can be repeated
    #[arg(long, global = true, hide_short_help = true, value_name = "GROUP")]
    as_group: Vec<String>,
    /// UID to impersonate
    #[arg(long, global = true, hide_short_help = true, value_name = "UID")]
    as_uid: Option<String>,
    /// Address of the API server
    #[arg(short, long, global = true, hide_short_help = true, value_name = "URL")]
    server: Option<Uri>,
    /// Bearer token for the API server
    #[arg(long, global = true, hide_short_help = true)]
    token: Option<String>,
    /// CA of the API server
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE")]
    certificate_authority: Option<PathBuf>,
    /// Client certificate for the API server
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE")]
    client_certificate: Option<String>,
    /// Key of the client certificate
    #[arg(long, global = true, hide_short_help = true, value_name = "FILE")]
    client_key: Option<String>,
    /// Name to verify in the API server's certificate
    #[arg(long, global = true, hide_short_help = true, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Don't verify the API server's certificate
    #[arg(long, global = true, hide_short_help = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    insecure_skip_tls_verify: Option<bool>,
    /// Timeout of each request to the API server; 0 for none [default: 30s]
    #[arg(long, global = true, hide_short_help = true, value_parser = duration, value_name = "TIME")]
    request_timeout: Option<Duration>,
}

impl KubectlFlags {
    /// Reads the file of the flag, or else merges those of `KUBECONFIG` that exist, or else reads the default file.
    pub(crate) fn read_kubeconfig(&self) -> Result<Kubeconfig> {
        if let Some(path) = &self.kubeconfig {
            return read_kubeconfig_file(path);
        }
        let Some(list) = env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) else {
            return read_kubeconfig_file(&env::home_dir().context("there is no home folder")?.join(".kube/config"));
        };
        let paths: Vec<PathBuf> = env::split_paths(&list).filter(|path| path.exists()).collect();
        ensure!(!paths.is_empty(), "no file of KUBECONFIG exists: {}", list.display());
        paths.iter().try_fold(Kubeconfig::default(), |merged, path| Ok(merged.merge(read_kubeconfig_file(path)?)?))
    }

    /// Selects another context of the same kubeconfig. Drops the overrides, so that no credentials reach a second
    /// cluster.
    pub(crate) fn for_context(&self, context: &str) -> Self {
        Self {
            context: Some(context.to_owned()),
            kubeconfig: self.kubeconfig.clone(),
            request_timeout: self.request_timeout,
            ..Self::default()
        }
    }

    async fn config(&self) -> Result<Config> {
        let options =
            KubeConfigOptions { context: self.context.clone(), cluster: self.cluster.clone(), user: self.user.clone() };
        let selects =
            self.kubeconfig.is_some() || self.context.is_some() || self.cluster.is_some() || self.user.is_some();
        let from_file = async { api_client::load_context(self.read_kubeconfig()?, &options).await };
        let mut config = match (from_file.await, &self.server) {
            (Ok(config), _) => config,
            (Err(error), _) if selects => return Err(error),
            (Err(_), Some(server)) => Config::new(server.clone()),
            (Err(error), None) => Config::incluster().map_err(|_| error)?,
        };
        self.apply_overrides(&mut config);
        clean_token(&mut config.auth_info)?;
        Ok(config)
    }

    fn apply_overrides(&self, config: &mut Config) {
        config.default_namespace = self.namespace.clone().unwrap_or(config.default_namespace.clone());
        config.cluster_url = self.server.clone().unwrap_or(config.cluster_url.clone());
        config.tls_server_name = self.tls_server_name.clone().or(config.tls_server_name.take());
        config.accept_invalid_certs = self.insecure_skip_tls_verify.unwrap_or(config.accept_invalid_certs);
        if self.certificate_authority.is_some() {
            config.root_cert = None;
            config.root_cert_file.clone_from(&self.certificate_authority);
        }
        if self.token.is_some() || self.client_certificate.is_some() || self.client_key.is_some() {
            config.auth_info = AuthInfo {
                token: self.token.clone().map(Into::into),
                client_certificate: self.client_certificate.clone(),
                client_key: self.client_key.clone(),
                ..AuthInfo::default()
            };
        }
        let auth = &mut config.auth_info;
        auth.impersonate = self.impersonate.clone().or(auth.impersonate.take());
        auth.impersonate_uid = self.as_uid.clone().or(auth.impersonate_uid.take());
        if !self.as_group.is_empty() {
            auth.impersonate_groups = Some(self.as_group.clone());
        }
    }
}

fn read_kubeconfig_file(path: &Path) -> Result<Kubeconfig> {
    let mut kubeconfig = Kubeconfig::read_from(path).map_err(|error| match error {
        // The snippet would show the credentials near the error.
        KubeconfigError::Parse(error) => anyhow!("{}: {}", path.display(), error.without_snippet()),
        error => error.into(),
    })?;
    // kubectl writes an empty name if there is no current context. It must not hide that of a later file.
    kubeconfig.current_context.take_if(|name| name.is_empty());
    Ok(kubeconfig)
}

/// Reads a token file that has more than the token, such as a final newline, which kube would send too. Leaves other
/// files to kube, which reloads them when they are rotated.
fn clean_token(auth: &mut AuthInfo) -> Result<()> {
    let (None, Some(file)) = (&auth.token, &auth.token_file) else { return Ok(()) };
    let text = input::read(Path::new(file))?;
    if fs::read(file)? != text.trim().as_bytes() {
        auth.token = Some(text.trim().into());
    }
    Ok(())
}

/// A connection to an API server, with a namespace.
#[derive(Clone)]
pub(crate) struct Kubernetes {
    pub(crate) client: Client,
    pub(crate) namespace: String,
    pub(crate) flags: KubectlFlags,
}

impl Kubernetes {
    pub(crate) async fn connect(flags: &KubectlFlags) -> Result<Self> {
        let config = flags.config().await.context("cannot use the kubeconfig")?;
        let namespace = config.default_namespace.clone();
        let proxy = Proxy::select(&config, |name| env::var(name).ok())?;
        Ok(Self { client: api_client::client(config, proxy, |_| ())?, namespace, flags: flags.clone() })
    }

    pub(crate) fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Applies `--request-timeout`. The client's own read timeout would also end idle port forwards.
    pub(crate) async fn request<T, E: Into<anyhow::Error>>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T> {
        let limit = self.flags.request_timeout.unwrap_or(DEFAULT_TIMEOUT);
        let response = timeout(if limit.is_zero() { Duration::MAX } else { limit }, Box::pin(request)).await;
        let response = response.map_err(|_| anyhow!("the API server did not answer in {limit:?} (--request-timeout)"));
        response?.map_err(Into::into)
    }

    /// Connects through the API server, as `kubectl port-forward` does.
    pub(crate) async fn forward(&self, pod: &str, port: i32) -> Result<DuplexStream> {
        let port = u16::try_from(port)?;
        let forwarder = self.request(self.api::<Pod>().portforward(pod, &[port])).await;
        let mut forwarder = forwarder.map_err(|error| {
            if format!("{error:#}").contains("403") {
                anyhow!("port forwarding is forbidden: you need the RBAC verbs get and create on pods/portforward")
            } else {
                error.context("cannot forward a port")
            }
        })?;
        forwarder.take_stream(port).context("the port was not forwarded")
    }

    /// Returns the flags that a suggested command needs to reach the same namespace.
    pub(crate) fn scope(&self) -> String {
        let kubeconfig = self.flags.kubeconfig.iter().map(|path| format!("--kubeconfig {}", path.display()));
        let context = self.flags.context.iter().map(|context| format!("--context {context}"));
        kubeconfig.chain(context).chain([format!("-n {}", self.namespace)]).collect::<Vec<_>>().join(" ")
    }
}

/// Parses a flag's value.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("expected a duration such as 30s, 10m or 2h")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_replaces_the_credentials_of_the_kubeconfig_and_stays_with_its_cluster() {
        let flags =
            KubectlFlags { token: Some("t".to_owned()), namespace: Some("shop".to_owned()), ..KubectlFlags::default() };
        let mut config = Config::new(Uri::from_static("https://a"));
        config.auth_info.client_certificate = Some("admin.crt".to_owned());
        flags.apply_overrides(&mut config);
        assert!(config.auth_info.token.is_some() && config.auth_info.client_certificate.is_none());
        assert_eq!(config.default_namespace, "shop");
        assert_eq!(flags.for_context("other").token, None);
    }
}

//! The Kubernetes that `$CLUSTER` selects: a client and a kubectl.

use super::port_forward::PortForwards;
use super::program::{Output, run};
use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Service;
use kube::Api;
use kube::config::{KubeConfigOptions, Kubeconfig};
use mizuya_local_kubernetes::Cluster;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// How long the deletion of a namespace may take, with everything in it.
const NAMESPACE_LIMIT: Duration = Duration::from_secs(400);
/// How long the API server may take to answer at its Service's address.
const ROUTE_LIMIT: Duration = Duration::from_secs(2);

/// A connection to the cluster under test.
#[derive(Clone)]
pub struct Kubernetes {
    /// A client with administrator rights.
    pub client: kube::Client,
    /// Whether this machine can reach the addresses of pods and Services. It usually can't if the nodes are containers
    /// or other machines.
    pub has_routes: bool,
    /// The way to reach pods and Services if `has_routes` is false.
    pub port_forwards: PortForwards,
    kubectl: PathBuf,
    kubeconfig: PathBuf,
}

impl Kubernetes {
    /// Connects to the cluster, which must be running.
    pub async fn connect() -> Result<Self> {
        let cluster = Cluster::from_environment()?;
        let kubeconfig = cluster.kubeconfig()?;
        let config = Kubeconfig::read_from(&kubeconfig)
            .with_context(|| format!("there is no {}: `make cluster-up` creates the cluster", kubeconfig.display()))?;
        let config = kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
        let client = kube::Client::try_from(config.clone())?;
        client.apiserver_version().await.context("the cluster does not answer: `make cluster-up` recreates it")?;
        let has_routes = cluster == Cluster::Local || has_routes(&client, config).await.unwrap_or(false);
        let port_forwards = PortForwards::default();
        Ok(Self { client, has_routes, port_forwards, kubectl: cluster.kubectl()?, kubeconfig })
    }

    /// The path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// The path of a kubectl with this cluster's version.
    pub fn kubectl_path(&self) -> &Path {
        &self.kubectl
    }

    /// Where pods can reach a server on this machine.
    pub fn host_address(&self) -> Result<IpAddr> {
        if Cluster::from_environment()? == Cluster::Local {
            return Ok(mizuya_local_kubernetes::HOST_ADDRESS.parse()?);
        }
        // Connecting a UDP socket selects this machine's outgoing address without sending anything.
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect("192.0.2.1:9")?;
        Ok(socket.local_addr()?.ip())
    }

    /// A kubectl for this cluster, for callers that run it themselves.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.kubectl);
        command.env("KUBECONFIG", &self.kubeconfig).args(arguments).kill_on_drop(true);
        command
    }

    /// Runs kubectl and returns what it printed. Fails if kubectl does.
    pub async fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        self.kubectl_with_input(arguments, "").await
    }

    /// As [`Self::kubectl`], with a standard input.
    pub async fn kubectl_with_input(&self, arguments: &[&str], input: &str) -> Result<String> {
        let output = self.try_kubectl(arguments, input).await?;
        if !output.success {
            bail!("`kubectl {}` failed: {}", arguments.join(" "), output.stderr.trim());
        }
        Ok(output.stdout)
    }

    /// Runs kubectl with a standard input. Unlike [`Self::kubectl_with_input`], returns `Ok` if kubectl fails, so that
    /// tests can check its error message.
    pub async fn try_kubectl(&self, arguments: &[&str], input: &str) -> Result<Output> {
        run(self.kubectl_command(arguments), input).await
    }

    /// Deletes the caches of a namespace, and then the namespace. Kubernetes would wait for half the pods' grace period
    /// before it checks a namespace with running pods again.
    pub async fn remove_caches_and_namespace(&self, name: &str) -> Result<()> {
        self.kubectl(&["delete", "cacheclusters", "--all", "--namespace", name, "--cascade=foreground"]).await?;
        self.remove_namespace(name).await
    }

    /// Deletes a namespace, if it exists, and waits until everything in it is deleted.
    pub async fn remove_namespace(&self, name: &str) -> Result<()> {
        let limit = format!("--timeout={}s", NAMESPACE_LIMIT.as_secs());
        self.kubectl(&["delete", "namespace", name, "--ignore-not-found", "--wait", &limit]).await.map(drop)
    }
}

/// Whether the API server answers at its Service's cluster IP. Certificate verification rules out that another server
/// has that address.
async fn has_routes(client: &kube::Client, mut config: kube::Config) -> Result<bool> {
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let spec = services.get("kubernetes").await?.spec.unwrap_or_default();
    let address = spec.cluster_ip.context("the API server's Service has no address")?;
    config.cluster_url = format!("https://{address}").parse()?;
    config.proxy_url = None;
    let direct = kube::Client::try_from(config)?;
    Ok(tokio::time::timeout(ROUTE_LIMIT, direct.apiserver_version()).await.is_ok_and(|answer| answer.is_ok()))
}

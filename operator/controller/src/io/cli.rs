//! The command line: runs the operator, or prints the manifests that are generated from its code.

use std::{io::IsTerminal, net::SocketAddr, path::PathBuf, sync::Arc};

use anyhow::{Context as _, bail};
use clap::{Args, Parser, Subcommand};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Pod};
use kube::{
    Api, Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
    runtime::events::{Recorder, Reporter},
};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info};

use super::{
    api_client::{self, Proxy},
    controller::{self, Reconciler},
    deadlines::{REQUEST_DEADLINE, with_deadline},
    http::{self, Health},
    leader_election::Election,
    metrics::Metrics,
    watches,
};
use crate::{
    crd::{self, OperatorFacts},
    logic::{
        install::{self, Install, monitoring},
        names::MANAGER,
        operator_facts,
    },
};

/// The Kubernetes operator of Mizuya. It creates a cache for each CacheCluster object, and scales, updates and repairs
/// it without losing data.
///
/// Inside a pod it connects to Kubernetes with the pod's service account, elsewhere with KUBECONFIG, as kubectl does.
#[derive(Debug, Parser)]
#[command(name = "mizuya-operator", version)]
pub struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    run: RunArguments,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the operator (the default).
    Run(RunArguments),
    /// Print the CustomResourceDefinition as YAML.
    Crd,
    /// Print all objects of an installation as YAML, for `kubectl apply --server-side -f -`.
    Manifests(Manifests),
    /// Print the documentation of all fields of a CacheCluster as Markdown.
    Reference,
    /// Print the objects for the Prometheus Operator and Grafana as YAML: pod monitors, alerts and a dashboard.
    Monitoring {
        /// Namespace of the operator.
        #[arg(long, default_value = "mizuya-system")]
        namespace: String,
    },
    /// Update the table of alerts in a Markdown file.
    AlertTable { page: PathBuf },
    /// Write the generated files of the Helm chart into the folder of the chart.
    Chart { folder: PathBuf },
}

#[derive(Clone, Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
struct RunArguments {
    /// Manage only the CacheClusters in this namespace. Default: all namespaces.
    #[arg(long, env = "WATCH_NAMESPACE")]
    namespace: Option<String>,
    /// Namespace that the operator runs in. It holds the leader election Lease, and caches admit the operator's
    /// connections from it.
    #[arg(long, env = "POD_NAMESPACE", default_value = "mizuya-system")]
    own_namespace: String,
    /// Name of this process in the Lease and in events. Default: a random name.
    #[arg(long, env = "POD_NAME")]
    identity: Option<String>,
    /// Default node image for CacheClusters without spec.image. Default: the operator's own image with `operator`
    /// replaced by `node`.
    #[arg(long, env = "MIZUYA_NODE_IMAGE")]
    node_image: Option<String>,
    /// Refuse CacheClusters whose Service has the type NodePort or LoadBalancer.
    #[arg(long, env = "MIZUYA_FORBID_EXTERNAL_SERVICES")]
    forbid_external_services: bool,
    /// Allow caches egress only to their own nodes and to DNS. For origins and PostgreSQL, an administrator then writes
    /// the NetworkPolicies.
    #[arg(long, env = "MIZUYA_FORBID_EGRESS")]
    forbid_egress: bool,
    /// Refuse CacheClusters with podTemplate.spec, or with an image from another repository than the node image.
    #[arg(long, env = "MIZUYA_FORBID_CUSTOM_PODS")]
    forbid_custom_pods: bool,
    /// Listen address for health checks and metrics.
    #[arg(long, env = "MIZUYA_HTTP_ADDR", default_value = "0.0.0.0:8080")]
    http_addr: SocketAddr,
    /// Log filter, such as `info` or `mizuya_operator=debug`.
    #[arg(long, env = "RUST_LOG", default_value = "info,kube=warn", value_parser = mizuya_settings::log::filter)]
    log: String,
    /// Log one JSON object per line.
    #[arg(long, env = "MIZUYA_LOG_JSON")]
    log_json: bool,
}

#[derive(Debug, Args)]
struct Manifests {
    /// Namespace of the operator.
    #[arg(long, default_value = "mizuya-system")]
    namespace: String,
    /// Image of the operator.
    #[arg(long, default_value = "localhost/mizuya/operator:dev")]
    image: String,
    /// Default node image for CacheClusters without spec.image. Default: --image with `operator` replaced by `node`.
    #[arg(long)]
    node_image: Option<String>,
    /// Install for this namespace only, with a Role instead of a ClusterRole.
    #[arg(long)]
    watch_namespace: Option<String>,
    /// Omit the CustomResourceDefinition.
    #[arg(long)]
    without_crd: bool,
}

/// Runs the given command. Without one, runs the operator.
pub fn main(arguments: Arguments) -> anyhow::Result<()> {
    let definition = || anyhow::Ok(serde_json::to_value(crd::crd()?)?);
    match arguments.command.unwrap_or(Command::Run(arguments.run)) {
        Command::Run(arguments) => run(arguments)?,
        Command::Crd => print!("{}", install::to_yaml("mizuya-operator crd", &[definition()?])?),
        Command::Manifests(manifests) => {
            let install = Install {
                namespace: manifests.namespace,
                name: MANAGER.to_owned(),
                service_account: MANAGER.to_owned(),
                image: manifests.image,
                node_image: manifests.node_image,
                watch_namespace: manifests.watch_namespace,
            };
            let mut objects = install::objects(&install);
            let mut command = "mizuya-operator manifests --without-crd";
            if !manifests.without_crd {
                objects.insert(1, definition()?);
                command = "mizuya-operator manifests";
            }
            print!("{}", install::to_yaml(command, &objects)?);
        }
        Command::Reference => print!("{}", crd::reference::markdown(&definition()?)),
        Command::Monitoring { namespace } => {
            print!("{}", install::to_yaml("mizuya-operator monitoring", &monitoring::objects(&namespace))?);
        }
        Command::AlertTable { page } => {
            let text = std::fs::read_to_string(&page).with_context(|| format!("cannot read {}", page.display()))?;
            let text = monitoring::with_alert_table(&text)
                .with_context(|| format!("{} lacks the comments around the table: restore them", page.display()))?;
            std::fs::write(&page, text).with_context(|| format!("cannot write {}", page.display()))?;
        }
        Command::Chart { folder } => {
            for (name, text) in install::chart::files(definition()?)? {
                let file = folder.join(name);
                std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
            }
        }
    }
    Ok(())
}

fn run(mut arguments: RunArguments) -> anyhow::Result<()> {
    // The Helm chart always sets these variables, so treat an empty value as unset.
    for option in [&mut arguments.namespace, &mut arguments.node_image] {
        *option = option.take().filter(|value| !value.is_empty());
    }
    let filter = tracing_subscriber::EnvFilter::try_new(&arguments.log).context("--log")?;
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(std::io::stdout().is_terminal());
    if arguments.log_json {
        log.json().init();
    } else {
        log.init();
    }
    mizuya_pki::tls::install_provider();
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(operate(arguments))
}

async fn operate(arguments: RunArguments) -> anyhow::Result<()> {
    let health = Health::default();
    let mut served = tokio::spawn(http::serve(arguments.http_addr, health.clone()));
    let client = client(health.metrics.clone())
        .await
        .context("cannot connect to Kubernetes: set KUBECONFIG, or run in a pod")?;
    let version = client.apiserver_version().await.context("cannot ask the API server for its version")?;
    let kubernetes_minor =
        operator_facts::check_kubernetes(&version.major, &version.minor).map_err(anyhow::Error::msg)?;
    let node_image = match &arguments.node_image {
        Some(image) => image.clone(),
        None => node_image(&client, &arguments).await?,
    };
    let identity = arguments.identity.clone().unwrap_or_else(|| format!("{MANAGER}-{:08x}", rand::random::<u32>()));
    let leases: Api<Lease> = Api::namespaced(client.clone(), &arguments.own_namespace);
    let mut election = Election::new(leases, identity.clone());
    health.set_ready();

    let mut stopped = Box::pin(stopped()?);
    tokio::select! {
        () = election.win() => {}
        () = &mut stopped => return Ok(()),
        result = &mut served => bail!("the server for health and metrics on {} failed: {result:?}", arguments.http_addr),
    }
    info!(%identity, version = env!("CARGO_PKG_VERSION"), "this process is the leader");
    health.metrics.became_leader();

    let operator = OperatorFacts {
        node_image,
        namespace: arguments.own_namespace.clone(),
        reads_nodes: arguments.namespace.is_none(),
        forbids_external_services: arguments.forbid_external_services,
        forbids_egress: arguments.forbid_egress,
        forbids_custom_pods: arguments.forbid_custom_pods,
        kubernetes_minor,
    };
    let reporter = Reporter { controller: MANAGER.to_owned(), instance: Some(identity) };
    let events = Recorder::new(client.clone(), reporter);
    let (caches, changes) = watches::watch(&client, arguments.namespace.as_deref(), events.clone(), &health.watches);
    let reconciler = Reconciler::new(&client, caches, operator, health.metrics.clone(), events);
    let mut held = election.clone();
    // Renew the Lease in its own task, so that a busy controller cannot delay it.
    let mut holding = tokio::spawn(async move { held.hold().await });
    tokio::select! {
        () = controller::run(changes, &reconciler, &health, stopped) => holding.abort(),
        _ = &mut holding => {
            // Another process may be the leader now, so reconciles that are running must not continue (rule O7, leader
            // and live reads).
            error!("lost the lease, exiting");
            std::process::exit(1);
        }
        result = &mut served => bail!("the server for health and metrics on {} failed: {result:?}", arguments.http_addr),
    }
    election.release().await;
    Ok(())
}

/// Creates a Kubernetes client whose requests are counted in the metrics.
async fn client(metrics: Arc<Metrics>) -> anyhow::Result<Client> {
    let from_file = async { api_client::load_context(Kubeconfig::read()?, &KubeConfigOptions::default()).await };
    let (proxy, mut config) = match from_file.await {
        Ok(config) => (Proxy::select(&config, |name| std::env::var(name).ok())?, config),
        // A pod reaches its own API server directly, even if a policy has given it the variables of a proxy.
        Err(error) => (None, Config::incluster().context(error)?),
    };
    // kube would retry a rejected call for minutes, by which time the decision may be stale. Let the next reconcile
    // decide again instead.
    config.default_retry = false;
    let client = api_client::client(config, proxy, move |request| metrics.request_sent(request.method()))?;
    Ok(with_deadline(client, REQUEST_DEADLINE))
}

/// Derives the default node image from the image of the operator's own pod (rule O26, image names).
async fn node_image(client: &Client, arguments: &RunArguments) -> anyhow::Result<String> {
    let pod = arguments.identity.as_ref().context("set --node-image, because the operator does not run in a pod")?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), &arguments.own_namespace);
    let pod = pods
        .get(pod)
        .await
        .context("cannot read the operator's own pod, from whose image the node image is derived")?;
    let containers = pod.spec.map_or_default(|spec| spec.containers);
    let own = containers.into_iter().find(|container| container.name == install::CONTAINER);
    let image = own.and_then(|container| container.image).context("the operator's own pod has no image")?;
    operator_facts::node_image_of(&image).map_err(anyhow::Error::msg)
}

/// Returns a future that resolves on SIGTERM or SIGINT.
fn stopped() -> std::io::Result<impl Future<Output = ()> + Send + Sync + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

//! `kubectl mizuya report`.
//!
//! It never logs in to the cache, and reads no Secret and no ConfigMap. Everything else passes through [`redact`].

mod redact;

use std::{fmt::Debug, fs::File, path::PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use flate2::{Compression, write::GzEncoder};
use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, StatefulSet},
    core::v1::{PersistentVolumeClaim, Pod, Service},
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ListParams, LogParams},
    core::NamespaceResourceScope,
};
use mizuya_operator::logic::names::{CONTAINER, Child, INVALIDATION, MANAGER};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use crate::{
    cache::{Cache, CacheName},
    diagnosis::diagnose,
    kubernetes::Kubernetes,
    output::{self, Format, error_line},
    snapshot::Snapshot,
};

const MAX_LOG_LINES: i64 = 5000;
const MAX_LOG_BYTES: i64 = 4 << 20;

const EXAMPLES: &str = "Examples:
  kubectl mizuya report sessions
  kubectl mizuya report sessions --file /tmp/sessions.tar.gz";

/// Collect objects, events, statistics and logs in one archive for support.
///
/// The archive contains no Secrets, passwords, values or key names. It does contain the names and addresses of pods and
/// Kubernetes nodes, and the prefixes of spec.rules.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cache: CacheName,
    /// Archive to create [default: mizuya-NAME-TIME.tar.gz]
    #[arg(short, long)]
    file: Option<PathBuf>,
}

#[derive(Default)]
struct Contents {
    files: Vec<(String, String)>,
    /// Files that could not be collected, each with the reason.
    missing: Vec<String>,
}

#[derive(Serialize)]
struct Summary {
    file: PathBuf,
    missing: Vec<String>,
}

pub(crate) async fn run(arguments: &Arguments, kubernetes: &Kubernetes, format: Option<Format>) -> Result<()> {
    let cache = Cache::find(kubernetes, arguments.cache.name.as_deref()).await?;
    let snapshot = Snapshot::take(&cache).await?;
    let folder = format!("mizuya-{}-{}", cache.id.name, snapshot.at.strftime("%Y%m%d-%H%M%S"));
    let file = arguments.file.clone().unwrap_or_else(|| format!("{folder}.tar.gz").into());
    let contents = Box::pin(collect(&cache, &snapshot)).await;
    let created = File::create_new(&file).with_context(|| format!("cannot create {}", file.display()))?;
    let mut archive = tar::Builder::new(GzEncoder::new(created, Compression::default()));
    for (name, text) in &contents.files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(snapshot.at.as_second() as u64);
        archive.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()?;
    output::print(format, &Summary { file, missing: contents.missing }, |summary| {
        let missing = summary.missing.iter().map(|missing| format!("missing: {missing}\n"));
        missing.chain([format!("wrote {}\n", summary.file.display())]).collect()
    })
}

async fn collect(cache: &Cache, snapshot: &Snapshot) -> Contents {
    let mut contents = Contents::default();
    contents.add("findings.yaml", yaml(&diagnose(snapshot, None)));
    contents.add("cachecluster.yaml", yaml(&snapshot.cache));
    contents.add("events.yaml", yaml(&snapshot.events));
    contents.add("statefulsets.yaml", children::<StatefulSet>(cache).await);
    contents.add("daemonsets.yaml", children::<DaemonSet>(cache).await);
    contents.add("services.yaml", children::<Service>(cache).await);
    contents.add("networkpolicies.yaml", children::<NetworkPolicy>(cache).await);
    contents.add("poddisruptionbudgets.yaml", children::<PodDisruptionBudget>(cache).await);
    contents.add("persistentvolumeclaims.yaml", children::<PersistentVolumeClaim>(cache).await);
    let kubernetes = &cache.kubernetes;
    for pod in &snapshot.pods {
        let name = &pod.state.name;
        contents.add(&format!("{name}/pod.yaml"), yaml(&pod.pod));
        if let Some(stats) = pod.stats() {
            contents.add(&format!("{name}/stats.yaml"), yaml(stats));
        }
        add_logs(&mut contents, kubernetes, &pod.pod, CONTAINER).await;
    }
    if cache.spec().postgres.is_some() {
        add_invalidation(&mut contents, cache).await;
    }
    contents.add("operator.log", operator_log(cache).await);
    let server = kubernetes.request(kubernetes.client.apiserver_version()).await.ok().map(|info| info.git_version);
    let about = json!({ "at": snapshot.at, "plugin": env!("CARGO_PKG_VERSION"), "kubernetes": server, "missing": contents.missing });
    contents.add("about.yaml", yaml(&about));
    contents
}

async fn add_invalidation(contents: &mut Contents, cache: &Cache) {
    let kubernetes = &cache.kubernetes;
    let name = Child::Invalidation.name(&cache.id.name);
    let deployment = kubernetes.request(kubernetes.api::<Deployment>().get(&name)).await;
    contents.add("deployment.yaml", deployment.and_then(|deployment| yaml(&deployment)));
    let labels: Vec<_> = cache.id.labels_of(INVALIDATION).iter().map(|(key, value)| format!("{key}={value}")).collect();
    let selection = ListParams::default().labels(&labels.join(","));
    match kubernetes.request(kubernetes.api::<Pod>().list(&selection)).await {
        Ok(pods) => {
            for pod in pods {
                contents.add(&format!("{}/pod.yaml", pod.name_any()), yaml(&pod));
                add_logs(contents, kubernetes, &pod, INVALIDATION).await;
            }
        }
        Err(error) => contents.add(&name, Err(error)),
    }
}

/// Adds the log of a container that has ever run, and that of its previous run.
async fn add_logs(contents: &mut Contents, kubernetes: &Kubernetes, pod: &Pod, container: &str) {
    let mut statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let Some(status) = statuses.find(|status| status.name == container) else { return };
    let has_restarted = status.restart_count > 0;
    let is_waiting = status.state.as_ref().is_none_or(|state| state.waiting.is_some());
    let has_ended = status.last_state.as_ref().is_some_and(|state| state.terminated.is_some());
    let name = pod.name_any();
    for (file, previous, exists) in [(container, false, !is_waiting || has_ended), ("previous", true, has_restarted)] {
        if exists {
            let params = LogParams { container: Some(container.to_owned()), previous, ..log_limits() };
            let log = kubernetes.request(kubernetes.api::<Pod>().logs(&name, &params)).await;
            contents.add(&format!("{name}/{file}.log"), log.map(|log| redact::node_log(&log)));
        }
    }
}

impl Contents {
    /// Adds a file, or records why it is missing. A failure never aborts the report, which is needed most when things
    /// are broken.
    fn add(&mut self, name: &str, text: Result<String>) {
        match text {
            Ok(text) => self.files.push((name.to_owned(), text)),
            Err(error) => self.missing.push(format!("{name}: {}", error_line(&error))),
        }
    }
}

fn yaml(value: &impl Serialize) -> Result<String> {
    let mut value = serde_json::to_value(value)?;
    redact::object(&mut value);
    Format::Yaml.encode(&value)
}

fn log_limits() -> LogParams {
    LogParams { tail_lines: Some(MAX_LOG_LINES), limit_bytes: Some(MAX_LOG_BYTES), ..LogParams::default() }
}

async fn children<K>(cache: &Cache) -> Result<String>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
{
    let selection = ListParams::default().labels(&cache.id.selector());
    yaml(&cache.kubernetes.request(cache.kubernetes.api::<K>().list(&selection)).await?.items)
}

async fn operator_log(cache: &Cache) -> Result<String> {
    let kubernetes = &cache.kubernetes;
    let operator = cache.object.status.as_ref().and_then(|status| status.internal.operator.as_ref());
    let pods: Api<Pod> =
        Api::namespaced(kubernetes.client.clone(), &operator.context("no operator has seen the cache")?.namespace);
    let selection = ListParams::default().labels(&format!("app.kubernetes.io/name={MANAGER}"));
    let mut text = String::new();
    for pod in kubernetes.request(pods.list(&selection)).await? {
        let container = pod.spec.as_ref().and_then(|spec| spec.containers.first()).map(|it| it.name.clone());
        let log = kubernetes.request(pods.logs(&pod.name_any(), &LogParams { container, ..log_limits() })).await?;
        text += &redact::operator_log(&log, &cache.id.cluster());
    }
    Ok(text)
}

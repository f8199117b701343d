//! Watches every CacheCluster, its children and its pods. Reconciles read from the watch caches, and a change of any
//! object triggers a reconcile.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::join_all,
    stream::{self, BoxStream, SelectAll},
};
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        core::v1::{Node, PersistentVolumeClaim, Pod},
        events::v1::Event as KubernetesEvent,
    },
};
use kube::{
    Api, Client, Resource, ResourceExt,
    core::PartialObjectMeta,
    runtime::{
        WatchStreamExt,
        events::Recorder,
        reflector::{self, ObjectRef, Store},
        watcher::{self, Config, Event, watcher},
    },
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::{sync::Semaphore, time::timeout};
use tracing::warn;

use super::{
    bounded::Bounded,
    readable::readable,
    watch_health::WatchHealth,
    watch_store::{Incomplete, WatchStore, watch_store},
    watched_object::{StoredChild, Watched},
};
use crate::{
    crd::CacheCluster,
    logic::{
        kept_fields,
        names::{Child, ClusterName, Identity, MANAGER, NO_ZONE, ZONE_LABEL},
        observed::diagnosis::Warning,
        queue::Trigger,
    },
};

/// Page size of lists. A page is in memory as a whole, and each of its objects may have 1.5 MB.
pub const PAGE: u32 = 20;
/// Limits how many watches read their initial list at the same time.
static LISTS: Semaphore = Semaphore::const_new(2);
/// How long startup waits for the watches that only serve diagnostics. The RBAC role of an older installation may
/// forbid them.
const EXPLANATIONS_LIMIT: Duration = Duration::from_secs(10);
/// One child per watched kind. Secrets are not watched, because the operator would receive all others too.
const KINDS: [Child; 8] = [
    Child::DaemonSet,
    Child::StatefulSet,
    Child::Invalidation,
    Child::ClientService,
    Child::Settings,
    Child::ServiceAccount,
    Child::NetworkPolicy,
    Child::DisruptionBudget,
];

/// A Kubernetes node without its spec and status.
type NodeMetadata = PartialObjectMeta<Node>;

/// Local copies of the watched objects. They may be a moment behind the API server.
pub struct WatchCaches {
    clusters: Store<CacheCluster>,
    /// By the plural name of their kind.
    children: BTreeMap<String, Store<StoredChild>>,
    pods: WatchStore<Pod>,
    claims: WatchStore<PersistentVolumeClaim>,
    /// Warning events about `StatefulSet`s, the only source for why a pod can't be created.
    warnings: WatchStore<KubernetesEvent>,
    /// `None` if the operator may not read Kubernetes nodes.
    kubernetes_nodes: Option<Store<NodeMetadata>>,
    incomplete: Incomplete,
}

/// A change of clusters or their objects, already visible in the stores.
pub struct WatchChange {
    pub clusters: BTreeSet<ClusterName>,
    pub trigger: Trigger,
}

/// The merged changes of all watches. The stores are only updated while this stream is polled.
pub type WatchChanges = SelectAll<BoxStream<'static, WatchChange>>;

impl WatchCaches {
    /// Waits until the stores have every object.
    pub async fn wait_until_complete(&self) {
        let children = self.children.values().map(|store| store.wait_until_ready().boxed());
        let needed = [
            self.clusters.wait_until_ready().boxed(),
            self.pods.objects.wait_until_ready().boxed(),
            self.claims.objects.wait_until_ready().boxed(),
        ];
        join_all(children.chain(needed)).await;
        let nodes = self.kubernetes_nodes.iter().map(|store| store.wait_until_ready().boxed());
        let explanations = join_all(nodes.chain([self.warnings.objects.wait_until_ready().boxed()]));
        let _ = timeout(EXPLANATIONS_LIMIT, explanations).await;
    }

    /// Whether objects of this namespace may be missing, because it has exceeded a quota.
    pub fn is_incomplete(&self, namespace: &str) -> bool {
        self.incomplete.lock().contains(namespace)
    }

    pub fn clusters(&self) -> Vec<Arc<CacheCluster>> {
        self.clusters.state()
    }

    pub fn cluster(&self, cluster: &ClusterName) -> Option<Arc<CacheCluster>> {
        self.clusters.get(&ObjectRef::new(&cluster.name).within(&cluster.namespace))
    }

    /// Returns a cached child, or `None` if it does not exist or lacks our labels. Secrets are never cached here.
    pub fn child(&self, child: Child, id: &Identity) -> Result<Option<Value>, serde_json::Error> {
        let Some(store) = self.children.get(&child.resource().plural) else { return Ok(None) };
        let found = store.get(&ObjectRef::new(&child.name(&id.name)).within(&id.namespace));
        found.map(|child| child.parse()).transpose()
    }

    /// Returns the pods that are labeled with the cluster's name.
    pub fn pods(&self, id: &Identity) -> Vec<Arc<Pod>> {
        self.pods.of_cluster(&id.cluster())
    }

    /// The volume claims of a cluster's pods.
    pub fn claims(&self, id: &Identity) -> Vec<Arc<PersistentVolumeClaim>> {
        self.claims.of_cluster(&id.cluster())
    }

    /// The last warning about the `StatefulSet` of a cluster.
    pub fn warning(&self, id: &Identity) -> Option<Warning> {
        let found = self.warnings.of_cluster(&id.cluster());
        Warning::newest(found.into_iter().map(|event| KubernetesEvent::clone(&event)))
    }

    /// Returns the zone of a Kubernetes node, [`NO_ZONE`] if it has none, or `None` if the Kubernetes node is unknown.
    pub fn zone(&self, kubernetes_node: &str) -> Option<String> {
        let node = self.kubernetes_nodes.as_ref()?.get(&ObjectRef::new(kubernetes_node))?;
        let zone = node.labels().get(ZONE_LABEL).filter(|zone| !zone.is_empty());
        Some(zone.map_or(NO_ZONE, String::as_str).to_owned())
    }
}

/// Starts all watches. A CacheCluster that fails to deserialize is reported to `events`, a failing watch to `health`.
pub fn watch(
    client: &Client,
    namespace: Option<&str>,
    events: Recorder,
    health: &Arc<WatchHealth>,
) -> (WatchCaches, WatchChanges) {
    let mut changes = WatchChanges::new();
    let incomplete = Incomplete::default();
    let reporter = client.clone();
    let clusters = watcher(scoped::<CacheCluster>(client, namespace), pages());
    let clusters = with_health_tracking(health, "cacheclusters", clusters).filter_map(move |event| {
        let events = events.clone();
        let reporter = reporter.clone();
        async move { readable(event, &reporter, &events).await }
    });
    let clusters = follow(clusters, kept_fields::of_cluster, &incomplete, &mut changes).objects;
    let children = KINDS.map(|child| {
        let kind = child.resource();
        let api = match namespace {
            Some(namespace) => Api::namespaced_with(client.clone(), namespace, &kind),
            None => Api::all_with(client.clone(), &kind),
        };
        let plural = kind.plural.clone();
        let objects = only_readable(with_health_tracking(health, &plural, watcher(api, ours())));
        let store = follow(objects, move |object| StoredChild::new(object, &kind), &incomplete, &mut changes);
        (plural, store.objects)
    });
    let pods = only_readable(with_health_tracking(health, "pods", watcher(scoped::<Pod>(client, namespace), ours())));
    let pods = follow(pods, kept_fields::of_pod, &incomplete, &mut changes);
    let claims = watcher(scoped::<PersistentVolumeClaim>(client, namespace), ours());
    let claims = only_readable(with_health_tracking(health, "persistentvolumeclaims", claims));
    let claims = follow(claims, kept_fields::stripped, &incomplete, &mut changes);
    let about_stateful_sets = pages().fields("type=Warning,regarding.kind=StatefulSet");
    let warnings = with_backoff(watcher(scoped::<KubernetesEvent>(client, namespace), about_stateful_sets));
    let warnings = follow(only_readable(warnings), kept_fields::of_event, &incomplete, &mut changes);
    let kubernetes_nodes = namespace.is_none().then(|| {
        let nodes = with_health_tracking(health, "nodes", watcher(Api::<NodeMetadata>::all(client.clone()), pages()));
        let (store, mut writer) = reflector::store();
        let stored = nodes.map(move |event| writer.apply_watcher_event(&convert(event, kept_fields::stripped)));
        // A change of a Kubernetes node triggers no reconcile; changes of its pods do.
        changes.push(stored.filter_map(|()| ready(None)).boxed());
        store
    });
    (WatchCaches { clusters, children: children.into(), pods, claims, warnings, kubernetes_nodes, incomplete }, changes)
}

/// Returns an API for one namespace, or for all.
fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<Bounded<K>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    namespace.map_or_else(|| Api::all(client.clone()), |namespace| Api::namespaced(client.clone(), namespace))
}

/// Returns a watch configuration without selectors, whose initial list is paginated.
fn pages() -> Config {
    Config::default().page_size(PAGE)
}

/// Selects only objects with the operator's label.
fn ours() -> Config {
    pages().labels(&format!("app.kubernetes.io/managed-by={MANAGER}"))
}

/// Restarts a failed watch with exponential backoff.
fn with_backoff<K: Send + 'static>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
) -> impl Stream<Item = Event<K>> + Send + 'static {
    with_list_permit(events).default_backoff().filter_map(|event| ready(event.ok()))
}

/// Holds one of [`LISTS`] from the start of each list until its end or failure.
fn with_list_permit<K: Send + 'static>(
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
) -> impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static {
    stream::unfold((events.boxed(), None), async |(mut events, permit)| {
        let event = events.next().await?;
        let permit = match &event {
            Ok(Event::Init) if permit.is_none() => LISTS.acquire().await.ok(),
            Ok(Event::Init | Event::InitApply(_)) => permit,
            _ => None,
        };
        Some((event, (events, permit)))
    })
}

/// Reports the watch's events and errors to `health`, and restarts a failed watch with backoff.
fn with_health_tracking<K: Send + 'static>(
    health: &Arc<WatchHealth>,
    kind: &str,
    events: impl Stream<Item = watcher::Result<Event<K>>> + Send + 'static,
) -> impl Stream<Item = Event<K>> + Send + 'static {
    let health = health.clone();
    let kind = kind.to_owned();
    with_backoff(events.inspect(move |event| match event {
        // `Init` precedes every attempt, so it does not prove that the watch works.
        Ok(Event::Init) => {}
        Ok(_) => drop(health.seen(&kind, None, Instant::now())),
        Err(error) => {
            if health.seen(&kind, Some(error.to_string()), Instant::now()) {
                warn!(kind, %error, "a watch failed; trying again");
            }
        }
    }))
}

/// Treats an unreadable object as deleted. A reconcile that needs the object then reads it, and reports the error.
fn only_readable<K: DeserializeOwned + Send + 'static>(
    events: impl Stream<Item = Event<Bounded<K>>> + Send + 'static,
) -> impl Stream<Item = Event<K>> + Send + 'static {
    events.filter_map(|event| {
        ready(match convert(event, Bounded::parse) {
            Event::Apply(Ok(object)) => Some(Event::Apply(object)),
            Event::Delete(Ok(object)) => Some(Event::Delete(object)),
            Event::Apply(Err(unreadable)) | Event::Delete(Err(unreadable)) => {
                serde_json::from_value(json!({ "metadata": unreadable.metadata })).ok().map(Event::Delete)
            }
            Event::InitApply(object) => object.ok().map(Event::InitApply),
            Event::Init => Some(Event::Init),
            Event::InitDone => Some(Event::InitDone),
        })
    })
}

fn convert<K, L>(event: Event<K>, object: impl FnOnce(K) -> L) -> Event<L> {
    match event {
        Event::Apply(found) => Event::Apply(object(found)),
        Event::Delete(found) => Event::Delete(object(found)),
        Event::InitApply(found) => Event::InitApply(object(found)),
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
    }
}

/// Feeds the `kept` parts of a watch's objects into a new store, and adds its relevant changes to `changes`.
fn follow<O, K: Watched>(
    events: impl Stream<Item = Event<O>> + Send + 'static,
    kept: impl Fn(O) -> K + Send + 'static,
    incomplete: &Incomplete,
    changes: &mut WatchChanges,
) -> WatchStore<K> {
    let (store, mut writer) = watch_store(incomplete.clone());
    let events = events.map(move |event| convert(event, &kept));
    let all = events.map(move |event| WatchChange { clusters: writer.apply(&event), trigger: K::TRIGGER });
    changes.push(all.filter(|change| ready(!change.clusters.is_empty())).boxed());
    store
}

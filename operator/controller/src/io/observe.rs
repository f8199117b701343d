//! Builds [`Observed`]: reads the objects of a CacheCluster from Kubernetes, then polls its nodes for their status.
//!
//! The objects normally come from the watch caches, which costs no API requests but may be stale. So before anything is
//! changed or removed, the objects that the decision depends on are read from the API server (rule O7, leader and live
//! reads).

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fmt::Debug,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use k8s_openapi::{
    ByteString, NamespaceResourceScope,
    api::{
        apps::v1::ControllerRevision,
        core::v1::{Namespace, Node, PersistentVolumeClaim, Pod, Secret},
    },
    jiff::Timestamp,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{DynamicObject, ListParams},
    core::Selector,
};
use mizuya_pki::Files;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tracing::debug;

use super::{
    bounded::{Bounded, if_readable, unreadable},
    expiring_cache::ExpiringCache,
    kubernetes_error::{During, KubernetesError},
    node_client::{NodeAddress, NodeClient},
    status_writer::WrittenVersions,
    watch_store::QUOTA,
    watched_object::Watched,
    watches::{PAGE, WatchCaches},
};
use crate::{
    crd::{Auth, CacheCluster, OperatorFacts},
    logic::{
        kept_fields,
        names::{ARBITER, Child, Identity, ROTATED_AT_ANNOTATION, UID_RANGE_ANNOTATION},
        observed::{
            Credentials, Diagnosis, Incarnation, KubernetesState, NodeReplies, Observed, PodState,
            client_secrets::ClientSecrets,
            credentials::{LoadSecrets, NamedSecret, is_secret_name},
            default_password,
            diagnosis::{self, Subject, Warning},
            exited_processes,
            node_sizes::{self, Size},
            nodes::NodeReply,
            resize::Revision,
            secrets::OwnSecret,
        },
        plan::{adoption::metadata_of, volume_changes::claims_to_create},
        volumes::Claim,
    },
};

/// TTL of a cluster's own Secrets. Short enough that every resync rereads them and notices a deletion.
const SECRET_MAX_AGE: Duration = Duration::from_secs(10);
/// TTL of user-provided Secrets, which bounds how long a change goes unnoticed.
const NAMED_SECRET_MAX_AGE: Duration = Duration::from_secs(30);
/// Interval after which an object that a webhook mutated is applied again, in case the webhook is gone.
const STORED_MAX_AGE: Duration = Duration::from_mins(10);
/// TTL of a Kubernetes node's readiness, which bounds how long its loss goes unnoticed.
const LOST_NODES_MAX_AGE: Duration = Duration::from_secs(15);
/// TTL of pod template revisions. They are immutable, so this only frees memory.
const REVISION_MAX_AGE: Duration = Duration::from_mins(10);
/// TTL of Kubernetes node sizes, which bounds how long a new, larger Kubernetes node goes unnoticed.
const NODE_SIZES_MAX_AGE: Duration = Duration::from_mins(1);
/// TTL of what a namespace says about its platform, which hardly ever changes.
const NAMESPACE_MAX_AGE: Duration = Duration::from_hours(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Page size for listing Kubernetes nodes, which are large objects.
const NODES_PER_PAGE: u32 = 50;
/// Replaces the cluster UID in cache keys for data that all clusters share.
const ANY_CLUSTER: &str = "";

/// Why nothing could be observed.
#[derive(Debug, thiserror::Error)]
pub enum ObserveError {
    /// The API server refused, or did not reply.
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
    /// An object does not match the schema of its kind.
    #[error("cannot parse the objects of the cluster: {0}")]
    Parse(#[from] serde_json::Error),
}

impl ObserveError {
    /// Whether the error needs user action. Other errors are usually transient.
    pub fn needs_user_action(&self) -> bool {
        match self {
            Self::Kubernetes(error) => error.is_forbidden() || error.is_invalid() || error.is_unreadable(),
            Self::Parse(_) => true,
        }
    }
}

type Result<T> = std::result::Result<T, ObserveError>;

/// Where the objects come from.
#[derive(Clone, Copy, Debug)]
pub enum Source<'a> {
    WatchCaches,
    /// Live reads for the objects that safety depends on (CacheCluster, `StatefulSet`, disruption budget and pods) and
    /// for the listed children.
    ApiServer(&'a BTreeSet<Child>),
    /// Live reads for everything except the CacheCluster, which is a proposed version. For programs without watches.
    Proposal,
}

/// The objects of one CacheCluster as they were read.
#[derive(Default)]
struct Objects {
    cluster: CacheCluster,
    children: BTreeMap<Child, Value>,
    pods: Vec<Arc<Pod>>,
    claims: Vec<Claim>,
    secrets: BTreeMap<Child, OwnSecret>,
    client_secrets: BTreeMap<Child, NamedSecret>,
}

pub struct Observer {
    /// For live reads, and for objects that are not watched.
    pub client: Client,
    pub caches: WatchCaches,
    /// Each cluster's own two Secrets. A write invalidates the entry.
    pub secrets: ExpiringCache<Child, OwnSecret>,
    /// Each cluster's Secrets for clients. A write invalidates the entry.
    pub client_secrets: ExpiringCache<Child, NamedSecret>,
    /// User-provided Secrets, by name.
    pub named_secrets: ExpiringCache<String, NamedSecret>,
    /// The stored form (JSON text) of children that a mutating webhook changed when they were applied.
    pub stored: ExpiringCache<Child, Arc<str>>,
    /// When each Kubernetes node stopped being ready, by name.
    pub lost_nodes: ExpiringCache<String, Option<Timestamp>>,
    /// Revisions of pod templates, by name.
    pub revisions: ExpiringCache<String, Revision>,
    /// Sizes of Kubernetes nodes, by label selector.
    pub node_sizes: ExpiringCache<String, BTreeSet<Size>>,
    /// Whether each cluster's namespace assigns groups to pods.
    pub assigned_groups: ExpiringCache<(), bool>,
    pub nodes: NodeClient,
    /// Detects a cached CacheCluster that is older than the last status write.
    pub written: Arc<WrittenVersions>,
    pub operator: OperatorFacts,
}

impl Observer {
    pub fn new(client: Client, caches: WatchCaches, nodes: NodeClient, operator: OperatorFacts) -> Self {
        Self {
            client,
            caches,
            secrets: ExpiringCache::new(SECRET_MAX_AGE),
            client_secrets: ExpiringCache::new(SECRET_MAX_AGE),
            named_secrets: ExpiringCache::new(NAMED_SECRET_MAX_AGE),
            stored: ExpiringCache::new(STORED_MAX_AGE),
            lost_nodes: ExpiringCache::new(LOST_NODES_MAX_AGE),
            revisions: ExpiringCache::new(REVISION_MAX_AGE),
            node_sizes: ExpiringCache::new(NODE_SIZES_MAX_AGE),
            assigned_groups: ExpiringCache::new(NAMESPACE_MAX_AGE),
            nodes,
            written: Arc::default(),
            operator,
        }
    }

    /// Observes a cluster. Returns `None` if the CacheCluster no longer exists.
    pub async fn observe(&self, cluster: &CacheCluster, source: Source<'_>) -> Result<Option<Observed>> {
        let now = Timestamp::now();
        let random = rand::random();
        let Some(mut objects) = self.objects(cluster, source).await? else { return Ok(None) };
        let is_defaulted = objects.cluster.spec.auth.is_none() && self.apply_default_password(&mut objects).await?;
        for child in [Child::Password, Child::ClientAuthority, Child::ClientCertificate] {
            self.read_client_secret(child, &mut objects).await?;
        }
        let [users, tls] = self.users_and_tls(&objects).await?;
        let credentials = self.credentials(&objects.cluster, users.as_ref(), tls.as_ref()).await?;
        // A new cluster that waits for a Secret creates nothing else, so the check for name conflicts can wait.
        let is_waiting = credentials.problem.is_some() && objects.children.is_empty();
        if !is_waiting {
            self.read_missing_children(&mut objects).await?;
            self.read_client_secret(Child::Connection, &mut objects).await?;
        }
        let Objects { cluster, children, client_secrets: own, .. } = &objects;
        let has_default_password = is_defaulted || default_password::applies(cluster, children);
        let mut due_secrets =
            ClientSecrets { cluster, own, users: users.as_ref(), tls: tls.as_ref() }.due(now.as_second());
        due_secrets.retain(|child, _| *child != Child::Connection || credentials.problem.is_none());
        let kubernetes =
            KubernetesState { due_secrets, has_default_password, ..Box::pin(self.kubernetes_state(objects)).await? };
        let nodes = self.replies(&kubernetes, &credentials, random).await;
        let exited = self.exited_processes(&kubernetes, &nodes).await?;
        let node_sizes = self.node_sizes(&kubernetes).await?;
        let diagnosis = Diagnosis { node_sizes, ..self.diagnosis(&kubernetes, now, source).await };
        let operator = self.operator.clone();
        let observed = Observed { kubernetes, nodes, exited, diagnosis, credentials, operator, now, random };
        Ok(Some(observed.with_effective_max_age()))
    }

    /// Finds unreachable members whose process has certainly exited. Pods are read after the nodes have reported the
    /// failure, and by name, because their labels may have been removed.
    async fn exited_processes(
        &self,
        kubernetes: &KubernetesState,
        nodes: &NodeReplies,
    ) -> Result<BTreeSet<Incarnation>> {
        let id = kubernetes.id();
        let mut exited = BTreeSet::new();
        for incarnation in exited_processes::unreachable_incarnations(nodes) {
            if !exited_processes::cannot_have_a_process(kubernetes.pods.get(&incarnation.member)) {
                continue;
            }
            let name = id.pod(incarnation.member);
            // The operator's role allows `list` on pods, but not `get`.
            let found = self.list(&id, &with_name(&name), kept_fields::of_pod).await;
            let found = found.during(format!("read pod {name}"))?;
            if exited_processes::cannot_have_a_process(found.first().map(PodState::of).as_ref()) {
                exited.insert(incarnation);
            }
        }
        Ok(exited)
    }

    /// Collects explanations for pods that don't run. Data that can't be read, for example because the operator's role
    /// is older than its image, is omitted.
    async fn diagnosis(&self, kubernetes: &KubernetesState, now: Timestamp, source: Source<'_>) -> Diagnosis {
        let mut found = Diagnosis::default();
        for name in diagnosis::suspected_nodes(kubernetes).into_iter().filter(|_| self.operator.reads_nodes) {
            let since = self.lost_since(name, source).await;
            found.lost_nodes.extend(since.map(|since| (name.clone(), since)));
        }
        let id = kubernetes.id();
        for subject in diagnosis::unexplained(kubernetes, now) {
            if subject == Subject::stateful_set(&id.name) {
                found.warnings.extend(self.caches.warning(&id).map(|warning| (subject, warning)));
                continue;
            }
            let about = format!("regarding.kind={},regarding.name={},type=Warning", subject.kind, subject.name);
            let list = self.list(&id, &ListParams::default().fields(&about), kept_fields::of_event).await;
            let list = list.inspect_err(|error| debug!(%error, "cannot read events"));
            let newest = Warning::newest(list.into_iter().flatten());
            found.warnings.extend(newest.map(|warning| (subject, warning)));
        }
        found.missing_database_secret = self.missing_database_secret(kubernetes).await;
        found
    }

    /// Reads the sizes of the eligible Kubernetes nodes. A failure ends the reconcile: continuing without the sizes
    /// would apply resources that were rejected before.
    async fn node_sizes(&self, kubernetes: &KubernetesState) -> Result<BTreeSet<Size>> {
        let mut sizes = BTreeSet::new();
        if !self.operator.reads_nodes || !node_sizes::are_needed(kubernetes) {
            return Ok(sizes);
        }
        let labels = kubernetes.cluster.spec.placement.node_selector.iter();
        let selector = labels.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",");
        if let Some(known) = self.node_sizes.get(ANY_CLUSTER, selector.clone()) {
            return Ok(known);
        }
        let nodes: Api<Node> = Api::all(self.client.clone());
        let mut params = ListParams::default().labels(&selector).limit(NODES_PER_PAGE);
        loop {
            let page = nodes.list(&params).await.during("read the Kubernetes nodes")?;
            sizes.extend(page.items.iter().filter_map(Size::of_node));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break;
            }
        }
        self.node_sizes.insert(ANY_CLUSTER, selector, sizes.clone());
        Ok(sizes)
    }

    /// Returns the name of the database Secret if it is missing. Reads only metadata, because the operator does not
    /// need the password.
    async fn missing_database_secret(&self, kubernetes: &KubernetesState) -> Option<String> {
        let postgres = kubernetes.cluster.spec.postgres.as_ref();
        let name = &postgres.filter(|_| kubernetes.invalidation_is_ready() == Some(false))?.secret_name;
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &kubernetes.id().namespace);
        let is_missing = !is_secret_name(name) || matches!(secrets.get_metadata_opt(name).await, Ok(None));
        is_missing.then(|| name.clone())
    }

    /// Returns when a Kubernetes node stopped being ready. The status of Kubernetes nodes is large and changes
    /// constantly, so it is read on demand and cached instead of watched.
    async fn lost_since(&self, node: &str, source: Source<'_>) -> Option<Timestamp> {
        if matches!(source, Source::WatchCaches)
            && let Some(known) = self.lost_nodes.get(ANY_CLUSTER, node.to_owned())
        {
            return known;
        }
        let nodes: Api<Node> = Api::all(self.client.clone());
        let found = nodes.get_opt(node).await.inspect_err(|error| debug!(%error, "cannot read a node"));
        let since = found.ok().flatten().as_ref().and_then(diagnosis::lost_since);
        self.lost_nodes.insert(ANY_CLUSTER, node.to_owned(), since);
        since
    }

    /// Fills in the missing `spec.auth`, unless the cache is open by default. Returns whether it has.
    async fn apply_default_password(&self, objects: &mut Objects) -> Result<bool> {
        // The watch may not have seen the settings yet that a backup has restored.
        if let Entry::Vacant(missing) = objects.children.entry(Child::Settings)
            && let Some(found) = self.read_uncached(&Identity::of(&objects.cluster), Child::Settings).await?
        {
            missing.insert(found);
        }
        let applies = default_password::applies(&objects.cluster, &objects.children);
        if applies {
            objects.cluster.spec.auth = Some(Auth::default());
        }
        Ok(applies)
    }

    /// Returns the Secrets of `auth` and `tls`: those that the spec names, or else the generated ones.
    async fn users_and_tls(&self, objects: &Objects) -> Result<[Option<NamedSecret>; 2]> {
        let spec = &objects.cluster.spec;
        let id = Identity::of(&objects.cluster);
        let users = self.named_secret(&id, spec.auth.as_ref().and_then(|auth| auth.secret_name.as_ref())).await?;
        let tls = self.named_secret(&id, spec.tls.as_ref().and_then(|tls| tls.secret_name.as_ref())).await?;
        let generated = |child| objects.client_secrets.get(&child).cloned();
        Ok([users.or_else(|| generated(Child::Password)), tls.or_else(|| generated(Child::ClientCertificate))])
    }

    /// Reads one of the Secrets for clients, if the spec needs it.
    async fn read_client_secret(&self, child: Child, objects: &mut Objects) -> Result<()> {
        if child.is_part_of(&objects.cluster.spec) {
            let found = self.read_own_secret(child, objects, &self.client_secrets, named).await?;
            objects.client_secrets.extend(found.map(|found| (child, found)));
        }
        Ok(())
    }

    async fn credentials(
        &self,
        cluster: &CacheCluster,
        users: Option<&NamedSecret>,
        tls: Option<&NamedSecret>,
    ) -> Result<Credentials> {
        let spec = &cluster.spec;
        let id = Identity::of(cluster);
        let storage = spec.storage.as_ref().and_then(|storage| storage.encryption_secret_name.as_ref());
        let storage = self.named_secret(&id, storage).await?;
        let credentials = Credentials::new(spec, users, tls, storage.as_ref());
        let Some(loads) = spec.loads() else { return Ok(credentials) };
        let database = self.named_secret(&id, Some(&loads.secret_name)).await?;
        let warm_caches = self.named_secret(&id, loads.warm_caches_secret_name.as_ref()).await?;
        Ok(credentials
            .with_loads(loads, LoadSecrets { database: database.as_ref(), warm_caches: warm_caches.as_ref() }))
    }

    /// Reads a user-provided Secret. Returns `None` if the spec names none or it does not exist.
    async fn named_secret(&self, id: &Identity, name: Option<&String>) -> Result<Option<NamedSecret>> {
        let Some(name) = name.filter(|name| is_secret_name(name)) else { return Ok(None) };
        if let Some(found) = self.named_secrets.get(&id.uid, name.to_owned()) {
            return Ok(Some(found));
        }
        let Some(secret) = self.secret(id, name).await? else { return Ok(None) };
        let found = named(secret);
        self.named_secrets.insert(&id.uid, name.to_owned(), found.clone());
        Ok(Some(found))
    }

    /// Reads a cluster's objects from `source`. Returns `None` if the CacheCluster no longer exists.
    async fn objects(&self, cluster: &CacheCluster, source: Source<'_>) -> Result<Option<Objects>> {
        let id = Identity::of(cluster);
        let mut objects = self.cached(cluster, &id)?;
        let is_uncached = self.caches.is_incomplete(&id.namespace);
        let exists = match source {
            Source::WatchCaches if is_uncached || self.written.is_newer_than(cluster) => {
                self.read_live(&id, &BTreeSet::new(), &mut objects).await?
            }
            Source::WatchCaches => true,
            Source::ApiServer(changing) => self.read_live(&id, changing, &mut objects).await?,
            Source::Proposal => {
                self.read_all_children(&id, &mut objects).await?;
                self.read_pods_and_claims(&id, &mut objects).await?;
                true
            }
        };
        if exists && is_uncached {
            self.read_all_children(&id, &mut objects).await?;
        }
        Ok(exists.then_some(objects))
    }

    /// Reads the children that `objects` lacks from the API server, also those that the spec no longer needs.
    async fn read_all_children(&self, id: &Identity, objects: &mut Objects) -> Result<()> {
        for child in Child::ALL.into_iter().filter(|child| !child.is_secret()) {
            if let Entry::Vacant(missing) = objects.children.entry(child) {
                let found = self.read_uncached(id, child).await?;
                if let Some(found) = found.filter(|found| is_relevant(&objects.cluster, child, found)) {
                    missing.insert(found);
                }
            }
        }
        Ok(())
    }

    /// Reads the children that the spec needs and `objects` lacks from the API server, and the cluster's own Secrets.
    async fn read_missing_children(&self, objects: &mut Objects) -> Result<()> {
        let id = Identity::of(&objects.cluster);
        let is_missing =
            |child: &Child| child.is_part_of(&objects.cluster.spec) && !objects.children.contains_key(child);
        let missing = Child::ALL.into_iter().filter(|child| !child.is_secret()).filter(is_missing);
        let read = join_all(missing.map(async |child| (child, self.read_uncached(&id, child).await))).await;
        for (child, found) in read {
            objects.children.extend(found?.map(|found| (child, found)));
        }
        for child in [Child::OperatorSecret, Child::SecuritySecret] {
            let found = self.read_own_secret(child, objects, &self.secrets, |secret| own(&id, secret)).await?;
            objects.secrets.extend(found.map(|found| (child, found)));
        }
        Ok(())
    }

    async fn kubernetes_state(&self, objects: Objects) -> Result<KubernetesState> {
        let id = Identity::of(&objects.cluster);
        let zone_of = |kubernetes_node: &str| self.caches.zone(kubernetes_node);
        let pods = objects.pods.iter().map(AsRef::as_ref);
        let mut state = KubernetesState::new(objects.cluster, objects.children, pods, zone_of)?;
        state.revisions = self.revisions(&state).await?;
        state.assigns_groups = self.assigns_groups(&state.cluster).await?;
        state.volume_claims = objects.claims;
        state.foreign_claim = self.foreign_claim(&state).await?;
        state.secrets = objects.secrets;
        for child in Child::ALL {
            if let Some(stored) = self.stored.get(&id.uid, child) {
                state.stored.insert(child, Arc::new(serde_json::from_str(&stored)?));
            }
        }
        Ok(state)
    }

    /// Reads pod template revisions. A missing or forbidden revision is omitted, so its pods are replaced instead of
    /// resized.
    async fn revisions(&self, kubernetes: &KubernetesState) -> Result<BTreeMap<String, Revision>> {
        let id = kubernetes.id();
        let api: Api<ControllerRevision> = Api::namespaced(self.client.clone(), &id.namespace);
        let mut revisions = BTreeMap::new();
        for name in kubernetes.revisions_to_read() {
            if let Some(known) = self.revisions.get(&id.uid, name.clone()) {
                revisions.insert(name, known);
                continue;
            }
            let found = match api.get_opt(&name).await.during(format!("read revision {name}")) {
                Err(error) if error.is_forbidden() => None,
                found => found?,
            };
            if let Some(revision) = found.and_then(|found| Revision::of(&found.data?.0)) {
                self.revisions.insert(&id.uid, name.clone(), revision.clone());
                revisions.insert(name, revision);
            }
        }
        Ok(revisions)
    }

    /// Collects a cluster's objects from the watch caches, which have no Secrets.
    fn cached(&self, cluster: &CacheCluster, id: &Identity) -> Result<Objects> {
        let mut children = BTreeMap::new();
        for child in Child::ALL {
            let found = self.caches.child(child, id)?.filter(|found| is_relevant(cluster, child, found));
            children.extend(found.map(|found| (child, found)));
        }
        let of_nodes = self.caches.claims(id).into_iter().filter(|claim| !id.has_labelled_as(ARBITER, &claim.metadata));
        let claims = of_nodes.map(|claim| Claim::of(&claim)).collect();
        Ok(Objects { cluster: cluster.clone(), children, pods: self.caches.pods(id), claims, ..Objects::default() })
    }

    /// Refreshes the objects that safety depends on, and the children in `changing`, with live reads. Returns false if
    /// the CacheCluster no longer exists.
    async fn read_live(&self, id: &Identity, changing: &BTreeSet<Child>, objects: &mut Objects) -> Result<bool> {
        let clusters: Api<Bounded<CacheCluster>> = Api::namespaced(self.client.clone(), &id.namespace);
        let (cluster, stateful_set, budget) = tokio::join!(
            clusters.get_opt(&id.name),
            self.read_uncached(id, Child::StatefulSet),
            self.read_uncached(id, Child::DisruptionBudget),
        );
        match if_readable(cluster).during(format!("read the CacheCluster of {}", id.cluster_name()))? {
            Some(cluster) if cluster.metadata.uid.as_deref() == Some(&id.uid) => objects.cluster = cluster,
            _ => return Ok(false),
        }
        // `read_missing_children` fetches a removed child if the spec needs it. An arbiter outlasts that need.
        for &child in changing {
            if objects.children.remove(&child).is_some() && child.is_of_arbiter() {
                objects.children.extend(self.read_uncached(id, child).await?.map(|found| (child, found)));
            }
        }
        for (child, found) in [(Child::StatefulSet, stateful_set?), (Child::DisruptionBudget, budget?)] {
            objects.children.remove(&child);
            objects.children.extend(found.map(|found| (child, found)));
        }
        // Read the pods after the budget, so that a pod evicted under an earlier budget is seen as terminating.
        self.read_pods_and_claims(id, objects).await?;
        Ok(true)
    }

    async fn read_pods_and_claims(&self, id: &Identity, objects: &mut Objects) -> Result<()> {
        let ours = ListParams::default().labels(&id.selector());
        let reading = |what: &str| format!("read {what} of {}", id.cluster_name());
        #[expect(clippy::expect_used, reason = "only an unknown operator is refused")]
        let members = Selector::try_from(id.members_selector()).expect("a valid selector");
        let pods = self
            .list(id, &ListParams::default().labels_from(&members), kept_fields::of_pod)
            .await
            .during(reading("the pods"))?;
        objects.pods = pods.into_iter().map(Arc::new).collect();
        let stateful_set = objects.children.get(&Child::StatefulSet);
        let may_have_claims = objects.cluster.spec.storage.is_some()
            || stateful_set.is_some_and(|set| set.pointer("/spec/volumeClaimTemplates").is_some())
            || !objects.claims.is_empty()
            || self.caches.is_incomplete(&id.namespace);
        if may_have_claims {
            let claims = self.list(id, &ours, kept_fields::stripped).await.during(reading("the volume claims"))?;
            objects.claims = claims.iter().map(Claim::of).collect();
        }
        Ok(())
    }

    /// Returns the first claim without the cluster's labels that one of its pods would start to use.
    async fn foreign_claim(&self, kubernetes: &KubernetesState) -> Result<Option<String>> {
        let id = kubernetes.id();
        for name in claims_to_create(kubernetes) {
            let found = self.list::<PersistentVolumeClaim>(&id, &with_name(&name), kept_fields::stripped).await;
            let found = found.during(format!("read the volume claim {name}"))?;
            if found.iter().any(|claim| !id.has_labelled(&claim.metadata)) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Lists the `kept` parts of objects in a cluster's namespace. Fails if one of them is unreadable, or if they
    /// exceed the quota of a watch cache.
    async fn list<K>(&self, id: &Identity, params: &ListParams, kept: fn(K) -> K) -> kube::Result<Vec<K>>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Watched + DeserializeOwned + Debug,
    {
        let api: Api<Bounded<K>> = Api::namespaced(self.client.clone(), &id.namespace);
        let mut params = params.clone().limit(PAGE);
        let mut objects = Vec::new();
        let mut weight = 0;
        loop {
            let page = api.list(&params).await?;
            for object in page.items {
                let object = kept(object.readable()?);
                weight += object.weight();
                objects.push(object);
            }
            if weight > QUOTA {
                return Err(unreadable(format!("they take more than {} MiB", QUOTA >> 20)));
            }
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(objects);
            }
        }
    }

    /// Reads a Secret in a cluster's namespace, or returns `None` if it does not exist.
    async fn secret(&self, id: &Identity, name: &str) -> Result<Option<Secret>> {
        let secrets: Api<Bounded<Secret>> = Api::namespaced(self.client.clone(), &id.namespace);
        Ok(if_readable(secrets.get_opt(name).await).during(format!("read Secret {name}"))?)
    }

    /// Whether the platform gives a cluster's pods their group, as OpenShift does (rule O38, user IDs). Only pods with
    /// volumes need one.
    async fn assigns_groups(&self, cluster: &CacheCluster) -> Result<bool> {
        if cluster.spec.storage.is_none() {
            return Ok(false);
        }
        let id = Identity::of(cluster);
        if let Some(known) = self.assigned_groups.get(&id.uid, ()) {
            return Ok(known);
        }
        let namespaces: Api<Bounded<Namespace>> = Api::all(self.client.clone());
        let reading = format!("read namespace {}", id.namespace);
        let found = match if_readable(namespaces.get_opt(&id.namespace).await).during(reading) {
            // The plugin's user may lack this permission.
            Err(error) if error.is_forbidden() => return Ok(false),
            found => found?,
        };
        let assigns = found.is_some_and(|namespace| namespace.annotations().contains_key(UID_RANGE_ANNOTATION));
        self.assigned_groups.insert(&id.uid, (), assigns);
        Ok(assigns)
    }

    /// Returns an untyped API for a child, so that one function can handle all kinds.
    pub fn child_api(&self, id: &Identity, child: Child) -> Api<Bounded<DynamicObject>> {
        Api::namespaced_with(self.client.clone(), &id.namespace, &child.resource())
    }

    /// Reads a child from the API server. That also finds an object of another owner, which lacks our labels.
    async fn read_uncached(&self, id: &Identity, child: Child) -> Result<Option<Value>> {
        let reading = format!("read {}", child.describe(&id.name));
        let found = self.child_api(id, child).get_opt(&child.name(&id.name)).await;
        Ok(if_readable(found).during(reading)?.map(serde_json::to_value).transpose()?)
    }

    /// Reads a child that is a Secret, adds its metadata to `objects`, and returns its summary. Secrets are not
    /// watched, because the operator would receive all others too.
    async fn read_own_secret<S: Clone>(
        &self,
        child: Child,
        objects: &mut Objects,
        cache: &ExpiringCache<Child, S>,
        summarize: impl FnOnce(Secret) -> S,
    ) -> Result<Option<S>> {
        let id = Identity::of(&objects.cluster);
        if let Some(known) = cache.get(&id.uid, child) {
            objects.children.insert(child, json!({ "metadata": id.metadata(child) }));
            return Ok(Some(known));
        }
        let Some(secret) = self.secret(&id, &child.name(&id.name)).await? else { return Ok(None) };
        objects.children.insert(child, json!({ "metadata": secret.metadata }));
        let is_ours = id.controls(&secret.metadata);
        let summary = summarize(secret);
        if is_ours {
            cache.insert(&id.uid, child, summary.clone());
        }
        Ok(Some(summary))
    }

    /// Polls as many nodes as are needed (rule O23, polls at rest), and the arbiter.
    async fn replies(&self, kubernetes: &KubernetesState, credentials: &Credentials, random: u32) -> NodeReplies {
        let of_arbiter = async { Some(self.status(&NodeAddress::of_arbiter(kubernetes)?).await) };
        let first = kubernetes.nodes_to_poll(random);
        let (replies, of_arbiter) = tokio::join!(self.poll(kubernetes, &first), of_arbiter);
        let mut nodes = NodeReplies::new(kubernetes.id(), replies);
        nodes.of_arbiter = of_arbiter;
        nodes.extend(self.poll(kubernetes, &kubernetes.more_nodes_to_poll(&nodes, credentials)).await);
        nodes
    }

    /// Polls the given nodes concurrently.
    async fn poll(&self, kubernetes: &KubernetesState, ordinals: &BTreeSet<u32>) -> BTreeMap<u32, NodeReply> {
        let addresses = ordinals.iter().filter_map(|ordinal| Some((*ordinal, NodeAddress::of(kubernetes, *ordinal)?)));
        let calls = addresses.map(|(ordinal, node)| async move { (ordinal, self.status(&node).await) });
        join_all(calls).await.into_iter().collect()
    }

    async fn status(&self, node: &NodeAddress) -> NodeReply {
        self.nodes.status(node, STATUS_TIMEOUT).await.map_err(|error| error.to_string())
    }
}

fn named(secret: Secret) -> NamedSecret {
    let version = format!("{} {}", secret.name_any(), secret.metadata.resource_version.unwrap_or_default());
    NamedSecret::new(version, files_of(secret.data))
}

fn own(id: &Identity, secret: Secret) -> OwnSecret {
    let rotated_at = secret.annotations().get(ROTATED_AT_ANNOTATION).cloned();
    OwnSecret::new(id, &files_of(secret.data), secret.metadata.resource_version.unwrap_or_default(), rotated_at)
}

/// Converts the `data` of a Secret.
pub fn files_of(data: Option<BTreeMap<String, ByteString>>) -> Files {
    data.into_iter().flatten().map(|(name, bytes)| (name, bytes.0)).collect()
}

fn with_name(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

/// Whether a found object matters to this cluster. The name of a child that the spec doesn't need may belong to another
/// cache's object.
fn is_relevant(cluster: &CacheCluster, child: Child, found: &Value) -> bool {
    child.is_part_of(&cluster.spec) || Identity::of(cluster).controls(&metadata_of(found))
}

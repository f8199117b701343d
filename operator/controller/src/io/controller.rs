//! Runs a reconcile whenever a watched object changes or a resync timer fires. [`crate::logic::queue`] picks the next
//! cluster. Every reconcile takes the same steps:
//!
//! observe → plan → apply → report → write the status
//!
//! Example: a user lowers `replicas` from 3 to 2. The watch triggers a reconcile, which observes 3 pods, polls their
//! nodes, plans to cordon the last node, sends that call, and writes the progress to the status. Some reconciles later
//! the node is drained and its pod is removed.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    panic::AssertUnwindSafe,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use kube::{Client, runtime::events::Recorder};
use tokio::time::timeout;
use tracing::warn;

use super::{
    apply::{Applier, PlanAborted, node_calls::NodeCaller},
    error_status::write_error,
    expiring_cache::ExpiringCache,
    http::{Health, TURN_EVERY},
    kubernetes_error::KubernetesError,
    metrics::{CacheGauges, Metrics},
    node_client::NodeClient,
    observe::{ObserveError, Observer, Source},
    status_writer::StatusWriter,
    watches::{WatchCaches, WatchChanges},
};
use crate::{
    crd::{CacheCluster, CacheClusterStatus, OperatorFacts},
    logic::{
        names::{ClusterName, Identity},
        observed::Observed,
        plan::{Plan, plan, step::Step},
        queue::{ReconcileResult, RequeuePolicy, Trigger, WorkQueue},
        report::{ApplyOutcome, Failure, FailureKind, report},
    },
};

/// Interval after which a `ReportEnded` call is repeated to the same node.
const REPORT_MAX_AGE: Duration = Duration::from_mins(10);
/// How long an observation error that needs user action, such as a 403, may last before the status reports it.
const TOLERATED_REFUSAL: Duration = Duration::from_secs(10);
/// How long a usually transient observation error may last before the status reports it.
const TOLERATED_FAILURE: Duration = Duration::from_mins(1);
/// How long a write may keep failing with the same 404, 409 or 429 before the cluster is reported as `Stalled`.
const TOLERATED_CONFLICT: Duration = Duration::from_secs(30);
/// Each call has its own deadline. This one bounds their sum, and any wait that has none.
const RECONCILE_DEADLINE: Duration = Duration::from_mins(2);
/// TTL of the entries in `failing_since` and `conflicts`.
const FAILURE_MAX_AGE: Duration = Duration::from_hours(1);

/// Why a reconcile ended early.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// Observation failed, so no step ran.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// The steps ran, but the status write failed.
    #[error(transparent)]
    Status(#[from] KubernetesError),
    #[error("the reconcile has not ended within {RECONCILE_DEADLINE:?}")]
    TimedOut,
    #[error("the operator has panicked; please report this bug with its log")]
    Panicked,
}

/// Reconciles clusters. Its state is only caches, so a new operator process can take over at any time.
pub struct Reconciler {
    observer: Observer,
    applier: Applier,
    status_writer: StatusWriter,
    /// When observation began to fail, per cluster.
    failing_since: ExpiringCache<(), Instant>,
    /// The conflict that ended each cluster's last reconcile, and when it first occurred.
    conflicts: ExpiringCache<(), (String, Instant)>,
    metrics: Arc<Metrics>,
}

impl Reconciler {
    pub fn new(
        client: &Client,
        caches: WatchCaches,
        operator: OperatorFacts,
        metrics: Arc<Metrics>,
        events: Recorder,
    ) -> Self {
        let observer = Observer::new(client.clone(), caches, NodeClient::Direct, operator);
        let written = observer.written.clone();
        let nodes = NodeCaller { client: NodeClient::Direct, delivered_reports: ExpiringCache::new(REPORT_MAX_AGE) };
        Self {
            observer,
            applier: Applier { nodes, metrics: metrics.clone() },
            conflicts: ExpiringCache::new(FAILURE_MAX_AGE),
            status_writer: StatusWriter { client: client.clone(), events, written, metrics: metrics.clone() },
            failing_since: ExpiringCache::new(FAILURE_MAX_AGE),
            metrics,
        }
    }

    /// Reconciles one cluster. Returns `None` if the cluster no longer exists.
    async fn reconcile(&self, name: &ClusterName) -> Option<ReconcileResult> {
        let Some(cluster) = self.observer.caches.cluster(name) else {
            self.observer.written.forget(name);
            self.metrics.set_cache(name, &CacheGauges::default());
            return None;
        };
        let started = Instant::now();
        let result = contained(Box::pin(self.reconcile_steps(&cluster)), RECONCILE_DEADLINE).await;
        self.metrics.reconciled(started.elapsed(), result.is_ok());
        if let (Err(_), Some(status)) = (&result, &cluster.status) {
            // A failing reconcile produces no report, but may have written `Stalled`: export the stored status.
            self.metrics.set_cache(name, &CacheGauges::new(&cluster.spec, status));
        }
        let failure = result.as_ref().err().filter(|error| !matches!(error, ReconcileError::Status(_)));
        self.report_failure(&cluster, failure).await;
        Some(result.unwrap_or_else(|error| {
            warn!(cluster = name.name, namespace = name.namespace, %error, "reconcile failed");
            requeue_with_backoff(&error)
        }))
    }

    /// Runs all phases of one reconcile: observes, plans, applies the plan, and writes the status. A failed step is
    /// reported in the status, not returned as an error.
    async fn reconcile_steps(&self, cluster: &CacheCluster) -> Result<ReconcileResult, ReconcileError> {
        let Some((observed, plan)) = self.decide(cluster).await? else { return Ok(requeue_with_backoff(&"deleted")) };
        let uid = observed.id().uid;
        let outcome = match self.applier.apply(&self.observer, &observed, &plan).await {
            Ok(outcome) => {
                self.conflicts.remove(&uid, ());
                outcome
            }
            Err(aborted @ PlanAborted::NamespaceTerminating) => return Ok(requeue_with_backoff(&aborted)),
            Err(PlanAborted::Conflict(error)) => match self.persistent_conflict(&uid, error.to_string()) {
                Some(failure) => ApplyOutcome { done: Vec::new(), failure: Some(failure) },
                None => return Ok(requeue_with_backoff(&error)),
            },
        };
        if observed.kubernetes.is_being_deleted() {
            return Ok(requeue_with_backoff(&"being deleted"));
        }
        let report = report(&observed, &plan, &outcome);
        self.status_writer.write(&observed, &report).await?;
        let gauges = CacheGauges::new(&observed.kubernetes.cluster.spec, &report.status);
        self.metrics.set_cache(&observed.id().cluster(), &gauges);
        // Statistics always change, and must not reset the resync backoff.
        let status = CacheClusterStatus { statistics: None, ..report.status };
        let text = serde_json::to_string(&status).unwrap_or_default();
        Ok(ReconcileResult { requeue_policy: plan.requeue_policy(&observed), ..requeue_with_backoff(&text) })
    }

    /// Returns a failure once the same conflict has lasted for `TOLERATED_CONFLICT`, which a webhook can cause, and
    /// `None` until then. A normal conflict ends with the next observation.
    fn persistent_conflict(&self, uid: &str, message: String) -> Option<Failure> {
        let known = self.conflicts.get(uid, ()).filter(|(known, _)| *known == message);
        let since = known.map_or_else(Instant::now, |(_, since)| since);
        self.conflicts.insert(uid, (), (message.clone(), since));
        (since.elapsed() >= TOLERATED_CONFLICT).then_some(Failure { message, kind: FailureKind::Persistent })
    }

    /// Observes and plans from the watch caches. If the plan would change or remove anything, repeats both with live
    /// reads. Returns `None` if the cluster no longer exists.
    async fn decide(&self, cluster: &CacheCluster) -> Result<Option<(Observed, Plan)>, ObserveError> {
        let Some(observed) = Box::pin(self.observer.observe(cluster, Source::WatchCaches)).await? else {
            return Ok(None);
        };
        let first = plan(&observed);
        if !first.steps.iter().any(Step::needs_live_reads) {
            return Ok(Some((observed, first)));
        }
        let changing: BTreeSet<_> = first.steps.iter().filter_map(Step::applied_child).collect();
        let newest = Box::pin(self.observer.observe(cluster, Source::ApiServer(&changing))).await?;
        Ok(newest.map(|observed| {
            let plan = plan(&observed);
            (observed, plan)
        }))
    }

    /// Writes an error to the status once it has persisted. `None` resets the timer. An API server that has just
    /// started may briefly reject valid requests.
    async fn report_failure(&self, cluster: &CacheCluster, error: Option<&ReconcileError>) {
        let id = Identity::of(cluster);
        let Some(error) = error else {
            return self.failing_since.remove(&id.uid, ());
        };
        let is_refusal = matches!(error, ReconcileError::Observe(error) if error.needs_user_action());
        let tolerated = if is_refusal { TOLERATED_REFUSAL } else { TOLERATED_FAILURE };
        match self.failing_since.get(&id.uid, ()) {
            None => self.failing_since.insert(&id.uid, (), Instant::now()),
            Some(since) if since.elapsed() < tolerated => {}
            Some(_) => write_error(&self.observer.client, &id.namespace, &id.name, &error.to_string()).await,
        }
    }
}

/// Keeps a reconcile's panic or endless wait from the other caches. Like a killed operator, it may end at any step.
async fn contained<T>(
    reconcile: impl Future<Output = Result<T, ReconcileError>>,
    deadline: Duration,
) -> Result<T, ReconcileError> {
    let ended = timeout(deadline, AssertUnwindSafe(reconcile).catch_unwind()).await;
    ended.map_err(|_| ReconcileError::TimedOut)?.map_err(|_| ReconcileError::Panicked)?
}

/// Builds a result that requeues the cluster soon, with backoff while `result` stays the same.
fn requeue_with_backoff(result: &impl ToString) -> ReconcileResult {
    let mut hasher = DefaultHasher::new();
    result.to_string().hash(&mut hasher);
    ReconcileResult { fingerprint: hasher.finish(), requeue_policy: RequeuePolicy::Converging }
}

/// Runs the controller until `stop` resolves, then finishes the running reconciles.
pub async fn run(mut changes: WatchChanges, reconciler: &Reconciler, health: &Health, stop: impl Future<Output = ()>) {
    let mut stop = std::pin::pin!(stop);
    let start = Instant::now();
    let mut queue = WorkQueue::default();
    tokio::select! {
        () = fill_watch_caches(&mut changes, &reconciler.observer.caches) => {}
        () = &mut stop => return,
    }
    for cluster in reconciler.observer.caches.clusters() {
        queue.wake(Identity::of(&cluster).cluster(), initial_trigger(&cluster), start.elapsed());
    }
    let reconcile = async |cluster: ClusterName| (reconciler.reconcile(&cluster).await, cluster);
    let mut running = FuturesUnordered::new();
    loop {
        health.record_turn(Instant::now());
        while let Some(cluster) = queue.next(start.elapsed()) {
            running.push(reconcile(cluster));
        }
        let next_at = queue.next_at().unwrap_or(Duration::MAX);
        tokio::select! {
            Some(change) = changes.next() => for cluster in change.clusters {
                queue.wake(cluster, change.trigger, start.elapsed());
            },
            Some((result, cluster)) = running.next() => match result {
                Some(result) => queue.finish(cluster, result, start.elapsed(), rand::random()),
                None => queue.finish_deleted(cluster, start.elapsed()),
            },
            () = tokio::time::sleep(next_at.saturating_sub(start.elapsed()).min(TURN_EVERY)) => {}
            () = &mut stop => break,
        }
    }
    while running.next().await.is_some() {}
}

/// Drives the watches until their stores are complete. Changes are discarded, because every cluster is reconciled
/// afterwards.
async fn fill_watch_caches(changes: &mut WatchChanges, caches: &WatchCaches) {
    tokio::select! {
        () = caches.wait_until_complete() => {}
        () = changes.by_ref().for_each(|_| std::future::ready(())) => {}
    }
}

/// Prioritizes clusters that were created or changed while no operator was running.
fn initial_trigger(cluster: &CacheCluster) -> Trigger {
    let reconciled = cluster.status.as_ref().and_then(|status| status.observed_generation);
    if reconciled == cluster.metadata.generation { Trigger::Timer } else { Trigger::Spec }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::http::{Request, Response, StatusCode};
    use kube::client::Body;
    use parking_lot::Mutex;
    use serde_json::{Value, json};

    use super::*;
    use crate::io::watches::watch;

    /// A reconciler of one new CacheCluster, whose API server has nothing else.
    struct Setup {
        cluster: CacheCluster,
        reconciler: Reconciler,
        /// Method, path and body.
        requests: Arc<Mutex<Vec<String>>>,
    }

    impl Setup {
        /// `others` is the reply to requests for all other objects.
        fn new(spec: &Value, others: StatusCode) -> Self {
            let metadata = json!({ "name": "a", "namespace": "shop", "uid": "1", "generation": 1 });
            let object = json!({ "apiVersion": crate::crd::API_VERSION, "kind": "CacheCluster", "metadata": metadata, "spec": spec });
            let cluster = serde_json::from_value(object.clone()).unwrap();
            let requests = Arc::<Mutex<Vec<String>>>::default();
            let log = requests.clone();
            let api_server = tower::service_fn(move |request: Request<Body>| {
                let log = log.clone();
                let object = object.clone();
                async move {
                    let (head, body) = request.into_parts();
                    let body = body.collect_bytes().await.unwrap();
                    let path = head.uri.path();
                    log.lock().push(format!("{} {path} {}", head.method, String::from_utf8_lossy(&body)));
                    let reason = others.canonical_reason().unwrap().replace(' ', "");
                    let failure =
                        json!({ "status": "Failure", "code": others.as_u16(), "reason": reason, "message": reason });
                    let (code, reply) =
                        if path.contains("/cacheclusters/") { (StatusCode::OK, object) } else { (others, failure) };
                    let reply = Body::from(reply.to_string().into_bytes());
                    Ok::<_, Infallible>(Response::builder().status(code).body(reply).unwrap())
                }
            });
            let client = Client::new(api_server, "shop");
            let events = Recorder::new(client.clone(), "test".into());
            let (caches, _) = watch(&client, Some("shop"), events.clone(), &Arc::default());
            let operator =
                OperatorFacts { node_image: "node:1".into(), namespace: "shop".into(), ..OperatorFacts::default() };
            Self { cluster, reconciler: Reconciler::new(&client, caches, operator, Arc::default(), events), requests }
        }

        fn requests_with(&self, text: &str) -> usize {
            self.requests.lock().iter().filter(|request| request.contains(text)).count()
        }
    }

    #[tokio::test]
    async fn any_error_that_lasts_is_written_to_the_status() {
        let setup = Setup::new(&json!({ "auth": { "secretName": "users" } }), StatusCode::INTERNAL_SERVER_ERROR);
        let Setup { cluster, reconciler, .. } = &setup;
        let error = reconciler.decide(cluster).await.unwrap_err().into();
        for (lasted, writes) in [(TOLERATED_REFUSAL, 0), (TOLERATED_FAILURE, 1)] {
            reconciler.failing_since.insert("1", (), Instant::now().checked_sub(lasted).unwrap());
            reconciler.report_failure(cluster, Some(&error)).await;
            assert_eq!(setup.requests_with("InternalServerError"), writes, "after {lasted:?}");
        }
    }

    #[tokio::test]
    async fn what_cannot_be_the_name_of_a_secret_is_reported_and_not_asked_for() {
        for name in ["", "other/users", "users?x"] {
            let setup = Setup::new(&json!({ "auth": { "secretName": name } }), StatusCode::NOT_FOUND);
            let (_, plan) = setup.reconciler.decide(&setup.cluster).await.unwrap().unwrap();
            let problem = plan.invalid_spec.unwrap();
            assert!(
                problem.starts_with(&format!("auth.secretName: '{name}' is not the name of a Secret")),
                "{problem}"
            );
            assert_eq!(setup.requests_with("users"), 0);

            let setup = Setup::new(&json!({ "tls": { "secretName": name } }), StatusCode::NOT_FOUND);
            setup.reconciler.decide(&setup.cluster).await.unwrap();
            assert_eq!(setup.requests_with("users"), 0);
        }
    }

    #[tokio::test]
    async fn a_new_cluster_that_waits_for_a_secret_reads_only_that_secret() {
        let setup = Setup::new(&json!({ "auth": { "secretName": "users" } }), StatusCode::NOT_FOUND);
        let (_, plan) = setup.reconciler.decide(&setup.cluster).await.unwrap().unwrap();
        assert_eq!(plan.steps, []);
        assert_eq!(*setup.requests.lock(), ["GET /api/v1/namespaces/shop/secrets/users "]);
    }

    #[tokio::test]
    async fn a_reconcile_that_panics_or_never_ends_is_an_error_of_its_own_cache() {
        let endless = contained::<()>(std::future::pending(), Duration::ZERO).await;
        let panicking = contained::<()>(async { panic!("injected") }, RECONCILE_DEADLINE).await;
        assert!(matches!((endless, panicking), (Err(ReconcileError::TimedOut), Err(ReconcileError::Panicked))));
    }
}

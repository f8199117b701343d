//! One CacheCluster, as its users see it.

pub mod admin;
mod ballast;
mod binding;
pub mod cpu;
mod crash;
mod memory;
pub mod secrets;

pub use ballast::{Ballast, BallastCount};

use super::kubernetes::Kubernetes;
use super::pods::is_up;
use super::port_forward::Target;
use super::wait::Wait;
use crate::load::connection::{Connection, args};
use crate::load::{Options, Retries, ledger};
use anyhow::{Context, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Resource, ResourceExt};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Where nodes and the Service accept Redis clients.
pub const CLIENT_PORT: u16 = 3320;
/// How long a Service may refuse connections after its pods are ready.
const SERVICE_LIMIT: Duration = Duration::from_secs(15);
/// How long three nodes may take to become ready on a busy machine.
pub const READY_LIMIT: Duration = Duration::from_mins(3);

/// The API server's answer to a pod eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// The disruption budgets allow the eviction.
    Allowed,
    /// `kubectl drain` would wait.
    Refused,
}

/// A CacheCluster, which may not exist yet.
#[derive(Clone)]
pub struct Cache {
    /// The Kubernetes cluster that the cache is in.
    pub kubernetes: Kubernetes,
    /// The namespace of the object and its pods.
    pub namespace: String,
    /// The object's name, and the prefix of its pods' names.
    pub name: String,
}

impl Cache {
    /// Returns a handle, without creating anything in Kubernetes.
    pub fn named(kubernetes: &Kubernetes, namespace: &str, name: &str) -> Self {
        Self { kubernetes: kubernetes.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Access to objects of one kind in the cache's namespace.
    pub fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = kube::core::NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        Api::namespaced(self.kubernetes.client.clone(), &self.namespace)
    }

    /// Access to the `CacheCluster`s in the cache's namespace.
    pub fn clusters(&self) -> Api<DynamicObject> {
        Api::namespaced_with(self.kubernetes.client.clone(), &self.namespace, &resource())
    }

    /// The CacheCluster as the API server has it now.
    pub async fn object(&self) -> Result<DynamicObject> {
        self.clusters().get(&self.name).await.with_context(|| format!("can't read CacheCluster {}", self.name))
    }

    /// The label selector of its nodes' pods, without the pod of `invalidation`.
    pub fn selector(&self) -> String {
        format!(
            "app.kubernetes.io/instance={},app.kubernetes.io/name=mizuya,app.kubernetes.io/component=node",
            self.name
        )
    }

    /// Selects its pods in a watch.
    pub fn pod_selection(&self) -> kube::runtime::watcher::Config {
        kube::runtime::watcher::Config::default().labels(&self.selector())
    }

    /// Applies the object with this spec, as `kubectl apply` does.
    pub async fn apply(&self, spec: &Value) -> Result<()> {
        let manifest = self.manifest(spec);
        self.kubernetes
            .kubectl_with_input(&["apply", "--namespace", &self.namespace, "-f", "-"], &manifest)
            .await
            .map(drop)
    }

    /// Applies the object server-side, as a GitOps agent does. The agent loses ownership of fields that `spec` leaves
    /// out.
    pub async fn apply_as_gitops_agent(&self, spec: &Value) -> Result<()> {
        let manifest = self.manifest(spec);
        let apply = ["apply", "--server-side", "--force-conflicts", "--field-manager=agent"];
        let arguments = [&apply[..], &["--namespace", &self.namespace, "-f", "-"]].concat();
        self.kubernetes.kubectl_with_input(&arguments, &manifest).await.map(drop)
    }

    /// The YAML that [`Cache::apply`] applies. Most tests connect without a password, so a spec that doesn't mention
    /// `auth` allows that. With `"auth": null`, the cache gets its default.
    pub fn manifest(&self, spec: &Value) -> String {
        let mut spec = spec.clone();
        if let Some(fields) = spec.as_object_mut() {
            fields.entry("auth").or_insert_with(|| json!({ "allowAnonymous": true }));
        }
        let object = json!({
            "apiVersion": "cache.mizuya.dev/v1alpha1",
            "kind": "CacheCluster",
            "metadata": { "name": self.name },
            "spec": spec,
        });
        format!("{object:#}\n")
    }

    /// Returns the password in the connection Secret, if it has one.
    pub async fn password(&self) -> Result<Option<String>> {
        let mut files = self.secret_files(&format!("{}-connection", self.name)).await?;
        Ok(files.remove("password").map(String::from_utf8).transpose()?)
    }

    /// Connects to the Service or a pod, and logs in with [`Cache::password`].
    pub async fn log_in(&self, address: SocketAddr) -> Result<Connection> {
        Connection::log_in(address, self.password().await?.as_deref()).await
    }

    /// Changes the given fields of the spec and keeps all others.
    pub async fn patch(&self, spec: &Value) -> Result<()> {
        let patch = Patch::Merge(json!({ "spec": spec }));
        self.clusters().patch(&self.name, &PatchParams::default(), &patch).await?;
        Ok(())
    }

    /// Sets the number of replicas, as `kubectl scale` does.
    pub async fn scale(&self, replicas: u32) -> Result<()> {
        let count = format!("--replicas={replicas}");
        let object = format!("cachecluster/{}", self.name);
        self.kubernetes.kubectl(&["scale", "--namespace", &self.namespace, &count, &object]).await.map(drop)
    }

    /// Waits until `check` returns a value for the object. The error of a timeout has the last `status.progress`.
    pub async fn wait_for<T>(
        &self,
        what: &str,
        limit: Duration,
        mut check: impl FnMut(&DynamicObject) -> Option<T>,
    ) -> Result<T> {
        let what = format!("{}: {what}", self.name);
        let mut progress = Value::Null;
        let found = Wait::new(&what, limit).for_object(self.clusters(), &self.name, |object| {
            progress = object.map_or_default(|object| object.data["status"]["progress"].clone());
            Ok(object.and_then(&mut check))
        });
        let found = found.await;
        found.with_context(|| format!("status.progress of {} is {progress}", self.name))
    }

    /// Waits until condition `Ready` is true for the newest spec.
    pub async fn wait_until_ready(&self, limit: Duration) -> Result<()> {
        self.wait_for("Ready", limit, |object| {
            (is_current(object) && has_condition(object, "Ready", "True")).then_some(())
        })
        .await
    }

    /// Waits until a condition has this status for the newest spec, and returns it.
    pub async fn wait_for_condition(&self, kind: &str, status: &str, limit: Duration) -> Result<Condition> {
        self.wait_for(&format!("{kind}={status}"), limit, |object| {
            condition(object, kind).filter(|condition| condition.status == status && is_current(object))
        })
        .await
    }

    /// Waits until the status of the newest spec has this string field, and `check` accepts its value.
    pub async fn wait_for_status(&self, field: &str, limit: Duration, check: impl Fn(&str) -> bool) -> Result<()> {
        self.wait_for(&format!("status.{field}"), limit, |object| {
            (is_current(object) && check(object.data["status"][field].as_str()?)).then_some(())
        })
        .await
    }

    /// Waits until the operator has seen the newest spec.
    pub async fn wait_until_observed(&self, limit: Duration) -> Result<()> {
        self.wait_for("the status of the newest spec", limit, |object| is_current(object).then_some(())).await
    }

    /// The names of its pods, in the order of their ordinals.
    pub async fn pod_names(&self) -> Result<Vec<String>> {
        let pods: Api<Pod> = self.api();
        let found = pods.list(&ListParams::default().labels(&self.selector())).await?;
        let mut names: Vec<String> = found.iter().map(ResourceExt::name_any).collect();
        names.sort_by_key(|name| (name.len(), name.clone()));
        Ok(names)
    }

    /// The name of the pod with this ordinal.
    pub fn pod(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// A pod's own address. This machine may have no route to it: see [`Self::reachable_address`].
    pub async fn pod_address(&self, pod: &str) -> Result<IpAddr> {
        let pods: Api<Pod> = self.api();
        let status = pods.get(pod).await?.status.unwrap_or_default();
        status.pod_ip.with_context(|| format!("{pod} has no address yet"))?.parse().context("invalid pod address")
    }

    /// An address at which this machine can reach a port of a pod.
    pub async fn reachable_address(&self, pod: &str, port: u16) -> Result<SocketAddr> {
        if self.kubernetes.has_routes {
            return Ok(SocketAddr::new(self.pod_address(pod).await?, port));
        }
        self.kubernetes.port_forwards.open(self.api(), Target::Pod(pod.to_owned()), port).await
    }

    /// Where this machine can reach the client port of each pod. Fails without pods, because a check of every pod would
    /// then pass.
    pub async fn pod_addresses(&self) -> Result<Vec<SocketAddr>> {
        let mut addresses = Vec::new();
        for pod in self.pod_names().await? {
            addresses.push(self.reachable_address(&pod, CLIENT_PORT).await?);
        }
        ensure!(!addresses.is_empty(), "{} has no pods", self.name);
        Ok(addresses)
    }

    /// Returns the address at which this machine can reach the client Service. Waits until the cache answers there: a
    /// new Service may refuse connections until its ready endpoints have reached every Kubernetes node.
    pub async fn service_address(&self) -> Result<SocketAddr> {
        let address = if self.kubernetes.has_routes {
            let services: Api<Service> = self.api();
            let spec = services.get(&self.name).await?.spec.unwrap_or_default();
            let address = spec.cluster_ip.with_context(|| format!("Service {} has no address", self.name))?;
            SocketAddr::new(address.parse().context("invalid Service address")?, CLIENT_PORT)
        } else {
            self.kubernetes.port_forwards.open(self.api(), Target::AnyReady(self.selector()), CLIENT_PORT).await?
        };
        let answers = async || {
            let Ok(mut connection) = Connection::open(address).await else { return Ok(None) };
            // Any reply counts: a cache that requires a password or TLS answers with an error.
            Ok(connection.exchange(&[args(["PING"])], |_, _| {}).await.ok())
        };
        Wait::new(&format!("{address} to answer"), SERVICE_LIMIT).by_polling(answers).await?;
        Ok(address)
    }

    /// The options of the load that all scenarios share. It uses the Service.
    pub async fn load_options(&self, retries: Retries) -> Result<Options> {
        Ok(Options::new(self.service_address().await?, retries))
    }

    /// The shared load with retries. Keys whose primary is `pod` are in group 1, and all others in group 0.
    pub async fn load_options_by_primary(&self, pod: &str) -> Result<Options> {
        let topology = self.topology(&self.pod(0)).await?;
        let member = admin::member_index(&topology, pod).with_context(|| format!("{pod} is not in the topology"))?;
        let mut options = self.load_options(Retries::Once).await?;
        let group = |key| {
            let name = ledger::name(&options.prefix, ledger::Key(key));
            usize::from(admin::owners(&topology, &name).first() == Some(&member))
        };
        options.groups = (0..options.keys).map(group).collect();
        Ok(options)
    }

    /// Starts a rolling restart, and waits until every pod has been replaced and the cache is ready.
    pub async fn restart_all_pods(&self) -> Result<()> {
        const REPLACEMENT_LIMIT: Duration = Duration::from_mins(15);
        let pods = self.pod_names().await?;
        let uids = self.pod_uids().await?;
        let stateful_set = format!("statefulset/{}", self.name);
        self.kubernetes.kubectl(&["rollout", "restart", "--namespace", &self.namespace, &stateful_set]).await?;
        for (pod, uid) in pods.iter().zip(&uids) {
            self.wait_for_replacement(pod, uid, REPLACEMENT_LIMIT).await?;
        }
        self.wait_until_ready(READY_LIMIT).await
    }

    /// Waits until the pod with uid `before` has been replaced, and its replacement is ready.
    pub async fn wait_for_replacement(&self, pod: &str, before: &str, limit: Duration) -> Result<()> {
        let pods: Api<Pod> = self.api();
        Wait::new(&format!("{pod} to be replaced"), limit)
            .for_object(pods, pod, |pod| {
                Ok(pod.filter(|pod| pod.uid().as_deref() != Some(before) && is_up(pod)).map(drop))
            })
            .await
    }

    /// A pod's uid, which its replacement under the same name doesn't share.
    pub async fn pod_uid(&self, pod: &str) -> Result<String> {
        let pods: Api<Pod> = self.api();
        pods.get(pod).await?.uid().with_context(|| format!("{pod} has no uid"))
    }

    /// The Kubernetes node of a pod. Fails if the pod is not scheduled.
    pub async fn kubernetes_node_of(&self, pod: &str) -> Result<String> {
        let pods: Api<Pod> = self.api();
        let spec = pods.get(pod).await?.spec.unwrap_or_default();
        spec.node_name.with_context(|| format!("{pod} is not scheduled"))
    }

    /// A `spec.placement` that allows one of its pods on each Kubernetes node.
    pub fn one_pod_per_node(&self) -> Value {
        let term = json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": { "matchLabels": { "app.kubernetes.io/instance": self.name } },
        });
        json!({ "affinity": { "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] } } })
    }

    /// `topologySpreadConstraints` that require an even spread of its pods over a label of Kubernetes nodes.
    pub fn even_spread(&self, label: &str) -> Value {
        json!([{
            "maxSkew": 1,
            "topologyKey": label,
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": { "matchLabels": { "app.kubernetes.io/instance": self.name } },
        }])
    }

    /// The uids of its pods, in the order of their ordinals.
    pub async fn pod_uids(&self) -> Result<Vec<String>> {
        let mut uids = Vec::new();
        for pod in self.pod_names().await? {
            uids.push(self.pod_uid(&pod).await?);
        }
        Ok(uids)
    }

    /// Waits until the disruption budgets allow `kubectl drain` to evict a pod, or refuse it. The pod is not evicted.
    pub async fn wait_for_eviction(&self, pod: &str, expected: Eviction, limit: Duration) -> Result<()> {
        let path = format!("/api/v1/namespaces/{}/pods/{pod}/eviction?dryRun=All", self.namespace);
        let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod } });
        let is_as_expected = async || {
            // Uses kubectl, because the kube-rs client retries a refused eviction for minutes.
            let create = ["create", "--raw", &path, "-f", "-"];
            let output = self.kubernetes.try_kubectl(&create, &eviction.to_string()).await?;
            ensure!(output.success || output.stderr.contains("disruption budget"), "{}", output.stderr);
            let found = if output.success { Eviction::Allowed } else { Eviction::Refused };
            Ok((found == expected).then_some(()))
        };
        Wait::new(&format!("the eviction of {pod} to be {expected:?}"), limit).by_polling(is_as_expected).await
    }

    /// Waits until exactly `count` pods exist and all of them are up.
    pub async fn wait_for_pods(&self, count: usize, limit: Duration) -> Result<()> {
        let pods: Api<Pod> = self.api();
        Wait::new(&format!("{count} pods of {}", self.name), limit)
            .for_objects(pods, self.pod_selection(), |pods| {
                Ok((pods.len() == count && pods.values().all(is_up)).then_some(()))
            })
            .await
    }
}

/// The API resource of `CacheCluster`s.
pub fn resource() -> ApiResource {
    ApiResource::from_gvk_with_plural(
        &GroupVersionKind::gvk("cache.mizuya.dev", "v1alpha1", "CacheCluster"),
        "cacheclusters",
    )
}

/// Returns the object's condition of this type, if there is one.
pub fn condition(object: &DynamicObject, kind: &str) -> Option<Condition> {
    let conditions = object.data.pointer("/status/conditions")?.as_array()?;
    let found = conditions.iter().find(|condition| condition["type"] == kind)?;
    serde_json::from_value(found.clone()).ok()
}

/// Whether a condition of the object has this status.
pub fn has_condition(object: &DynamicObject, kind: &str, status: &str) -> bool {
    condition(object, kind).is_some_and(|condition| condition.status == status)
}

/// Whether the status describes the newest spec, and not an earlier one.
pub fn is_current(object: &DynamicObject) -> bool {
    let observed = object.data.pointer("/status/observedGeneration").and_then(Value::as_i64);
    observed.is_some() && observed == object.metadata.generation
}

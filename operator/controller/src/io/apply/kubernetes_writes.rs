//! Executes the plan steps that write to Kubernetes.

use k8s_openapi::{
    ByteString, NamespaceResourceScope,
    api::core::v1::{PersistentVolumeClaim, Pod, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Resource,
    api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions},
};
use mizuya_pki::{CA_KEY, Files};
use serde_json::{Value, json};
use tracing::info;

use super::StepError;
use crate::{
    crd::CacheCluster,
    io::{
        bounded::Bounded,
        certificates::{self, Contents},
        kubernetes_error::{During, KubernetesError},
        observe::{Observer, files_of},
    },
    logic::{
        children::{disruption_budget, secrets::NEXT_CA_KEY},
        drift,
        names::{
            CONTAINER, Child, HANDED_OVER_LABEL, Identity, LATE_ZONE_REVISION, MANAGER, REFRESHED_ANNOTATION,
            RESIZING_ANNOTATION, REVISION_LABEL, ROTATED_AT_ANNOTATION, SURGE_LABEL, ZONE_ANNOTATION,
        },
        observed::{Observed, client_secrets::OPTIONAL_ENTRIES, resize::ContainerResources},
        plan::{
            rotation,
            step::{KubernetesWrite, SecretChange},
        },
    },
};

/// Whether a manifest creates its object or updates an existing one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    New,
    Existing,
}

/// Writes the objects of one cluster. All writes have [`MANAGER`] as their field manager.
pub struct KubernetesWriter<'a> {
    /// Has the client, and the caches of Secrets and of stored children that a write must update.
    pub observer: &'a Observer,
    pub observed: &'a Observed,
    pub id: &'a Identity,
}

impl KubernetesWriter<'_> {
    pub async fn write(&self, write: &KubernetesWrite) -> Result<(), StepError> {
        let Identity { name: cluster, namespace, .. } = self.id;
        match write {
            KubernetesWrite::WriteSecret { change, resource_version } => {
                info!(%cluster, %namespace, object = change.target().describe(cluster), ?change, "writing");
                self.write_secret(*change, resource_version.as_deref()).await
            }
            KubernetesWrite::WriteClientSecret(child) => {
                info!(%cluster, %namespace, object = child.describe(cluster), "writing");
                self.write_client_secret(*child).await
            }
            KubernetesWrite::PatchClaim { claim, patch } => {
                info!(%cluster, %namespace, claim, "changing the volume claim");
                let claims = self.api::<PersistentVolumeClaim>();
                let patched = claims.patch(claim, &as_manager(), &Patch::Strategic(patch)).await;
                Ok(patched.map(drop).during(format!("change the volume claim {claim}"))?)
            }
            KubernetesWrite::DeleteClaim { claim, uid } => {
                info!(%cluster, %namespace, claim, "deleting the volume claim");
                let params = with_uid_precondition(uid, DeleteParams::default());
                let deleted = self.api::<PersistentVolumeClaim>().delete(claim, &params).await;
                Ok(deleted.map(drop).during(format!("delete the volume claim {claim}"))?)
            }
            KubernetesWrite::ApplyChild { child, manifest, changed_field } => {
                info!(%cluster, %namespace, object = child.describe(cluster), changed_field, "applying");
                let target = if changed_field.is_some() { Target::Existing } else { Target::New };
                self.apply(*child, manifest, target).await
            }
            KubernetesWrite::LowerReplicas { to, manifest } => {
                info!(%cluster, %namespace, to, "lowering replicas");
                self.require_unchanged_spec().await?;
                self.apply(Child::StatefulSet, manifest, Target::Existing).await
            }
            KubernetesWrite::CorrectScale { replicas } => {
                info!(%cluster, %namespace, replicas, "writing the actual size to /scale");
                self.correct_scale(*replicas).await
            }
            KubernetesWrite::AdoptChild { child, uid } => {
                info!(%cluster, %namespace, object = child.describe(cluster), "adopting");
                self.adopt(*child, uid).await
            }
            KubernetesWrite::DeleteChild { child, uid } => {
                info!(%cluster, %namespace, object = child.describe(cluster), "deleting");
                self.delete(*child, uid).await
            }
            KubernetesWrite::EvictPod { pod, uid, resource_version } => {
                info!(%cluster, %namespace, pod, "evicting");
                self.evict(pod, uid, resource_version).await
            }
            KubernetesWrite::ResizePod { pod, uid, resources, annotation } => {
                info!(%cluster, %namespace, pod, "resizing in place");
                self.resize(pod, uid, resources).await?;
                self.annotate_pod(pod, uid, RESIZING_ANNOTATION, annotation).await
            }
            KubernetesWrite::FinishResize { pod, uid, revision } => {
                info!(%cluster, %namespace, pod, "marking the resized pod as up to date");
                let labels = json!({ REVISION_LABEL: revision });
                let metadata = json!({ "uid": uid, "labels": labels, "annotations": { RESIZING_ANNOTATION: null } });
                self.patch_pod(pod, &metadata).await.map(drop)
            }
            KubernetesWrite::AnnotateZone { pod, uid, zone } => {
                info!(%cluster, %namespace, pod, zone, "annotating the pod with its zone");
                self.annotate_pod(pod, uid, ZONE_ANNOTATION, zone).await
            }
            KubernetesWrite::LabelSurgePod { pod, uid, is_surge_pod } => {
                info!(%cluster, %namespace, pod, is_surge_pod, "changing the pod's surge label");
                self.label_pod(pod, uid, SURGE_LABEL, is_surge_pod.then_some("true")).await
            }
            KubernetesWrite::OutdateForZone { pod, uid } => {
                info!(%cluster, %namespace, pod, "marking the pod as outdated, because it started without its zone");
                self.label_pod(pod, uid, REVISION_LABEL, Some(LATE_ZONE_REVISION)).await
            }
            KubernetesWrite::RefreshFiles { pod, uid, value } => {
                info!(%cluster, %namespace, pod, "annotating the pod to refresh its mounted files");
                self.annotate_pod(pod, uid, REFRESHED_ANNOTATION, value).await
            }
            KubernetesWrite::RemoveHandedOverLabel { pod, uid } => {
                info!(%cluster, %namespace, pod, "removing the pod's handed-over label");
                self.label_pod(pod, uid, HANDED_OVER_LABEL, None).await
            }
        }
    }

    /// Applies a child. If a policy refuses a disruption budget of 0, applies a budget of 1 instead, which then counts
    /// as a webhook's change (rule O9, disruption budget).
    async fn apply(&self, child: Child, manifest: &Value, target: Target) -> Result<(), StepError> {
        let stored = match self.send(child, manifest, target).await {
            Err(error) if child == Child::DisruptionBudget && (error.is_invalid() || error.is_forbidden()) => {
                let Some(open) = disruption_budget::instead_of_zero(manifest) else { return Err(error.into()) };
                info!(cluster = self.id.name, namespace = self.id.namespace, %error, "applying a budget of 1 instead");
                self.send(child, &open, target).await.map_err(|_| error)?
            }
            stored => stored?,
        };
        let stored = serde_json::to_value(stored).unwrap_or_default();
        if drift::was_mutated(manifest.clone(), &stored) {
            self.observer.stored.insert(&self.id.uid, child, stored.to_string().into());
        }
        Ok(())
    }

    /// Sends a child with server-side apply, and returns what the API server has stored. An existing child is forced,
    /// which takes the rendered fields back from other field managers. A new child is not, so that the API server
    /// reports a conflict if another owner has just created an object of this name.
    ///
    /// Server-side apply can fail after a manual change of a port: the API server keeps the changed port as an item of
    /// the other manager, adds ours, and finds two ports of the same name. A merge patch then replaces the live lists
    /// with the rendered ones.
    async fn send(&self, child: Child, manifest: &Value, target: Target) -> Result<DynamicObject, KubernetesError> {
        let exists = target == Target::Existing;
        let name = child.name(&self.id.name);
        let api = self.observer.child_api(self.id, child);
        let params = PatchParams { force: exists, ..PatchParams::apply(MANAGER) };
        let applied = api.patch(&name, &params, &Patch::Apply(manifest)).await.and_then(Bounded::readable);
        match applied.during(format!("apply {}", child.describe(&self.id.name))) {
            Err(error) if exists && error.is_invalid() => {
                let replaced = api.patch(&name, &as_manager(), &Patch::Merge(manifest)).await;
                // If that fails too, the first error explains the problem better.
                replaced.and_then(Bounded::readable).map_err(|_| error)
            }
            applied => applied,
        }
    }

    /// Fails if the spec has changed since it was observed. Removing a pod is irreversible, and a user may have
    /// cancelled the scale-down while the nodes were polled.
    async fn require_unchanged_spec(&self) -> Result<(), StepError> {
        let name = &self.id.name;
        let now = self.api::<Bounded<CacheCluster>>().get(name).await.during(format!("read CacheCluster {name}"))?;
        if now.meta().generation == self.observed.kubernetes.cluster.metadata.generation {
            return Ok(());
        }
        Err(StepError::SpecChanged(name.clone()))
    }

    /// Writes `replicas` through `/scale`, conditional on the resource version so that no concurrent write is lost.
    /// Uses a merge patch, because server-side apply on `/scale` fails with 500 if the field has no owner.
    async fn correct_scale(&self, replicas: u32) -> Result<(), StepError> {
        let version = &self.observed.kubernetes.cluster.metadata.resource_version;
        let scale = json!({ "metadata": { "resourceVersion": version }, "spec": { "replicas": replicas } });
        let written = self.api::<CacheCluster>().patch_scale(&self.id.name, &as_manager(), &Patch::Merge(scale)).await;
        Ok(written.map(drop).during(format!("write the size of {} to /scale", self.id.name))?)
    }

    async fn adopt(&self, child: Child, uid: &str) -> Result<(), StepError> {
        let metadata = json!({ "uid": uid, "ownerReferences": [self.id.owner()] });
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        let api = self.observer.child_api(self.id, child);
        let adopted = api.patch(&child.name(&self.id.name), &as_manager(), &patch).await;
        Ok(adopted.map(drop).during(format!("adopt {}", child.describe(&self.id.name)))?)
    }

    /// Deletes a child. The pods of a `StatefulSet` are orphaned and keep running.
    async fn delete(&self, child: Child, uid: &str) -> Result<(), StepError> {
        let params = if child == Child::StatefulSet { DeleteParams::orphan() } else { DeleteParams::default() };
        let params = with_uid_precondition(uid, params);
        let deleted = self.observer.child_api(self.id, child).delete(&child.name(&self.id.name), &params).await;
        Ok(deleted.map(drop).during(format!("delete {}", child.describe(&self.id.name)))?)
    }

    /// Excludes the pod from the disruption budget, then evicts it: see [`crate::logic::plan::rolling_restart`].
    async fn evict(&self, pod: &str, uid: &str, resource_version: &str) -> Result<(), StepError> {
        let labels = json!({ HANDED_OVER_LABEL: "true" });
        let metadata = json!({ "uid": uid, "resourceVersion": resource_version, "labels": labels });
        let labelled = self.patch_pod(pod, &metadata).await?;
        let unchanged =
            Preconditions { uid: Some(uid.to_owned()), resource_version: labelled.metadata.resource_version };
        let options = DeleteParams::default().preconditions(unchanged);
        // Not `Api::evict`: it misspells `deleteOptions`, so the API server ignores them.
        let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod }, "deleteOptions": options });
        let pods = self.api::<Pod>();
        let evicted = pods.create_subresource::<_, Value>("eviction", pod, &PostParams::default(), &eviction).await;
        let evicted = evicted.during(format!("evict pod {pod}"));
        evicted.map(drop).map_err(|error| match error.refusing_budget() {
            Some(reason) => StepError::EvictionRefused { pod: pod.to_owned(), reason: reason.to_owned() },
            None => error.into(),
        })
    }

    /// Resizes a pod in place. Also succeeds if Kubernetes can't resize it: the next reconcile finds the pod's spec
    /// unchanged and replaces the pod. A quota that forbids the resize is an error, because it would forbid the
    /// replacement too.
    async fn resize(&self, pod: &str, uid: &str, resources: &ContainerResources) -> Result<(), StepError> {
        let containers = json!([{ "name": CONTAINER, "resources": resources }]);
        let patch = Patch::Strategic(json!({ "metadata": { "uid": uid }, "spec": { "containers": containers } }));
        let resized = self.api::<Pod>().patch_subresource("resize", pod, &as_manager(), &patch).await;
        match resized.during(format!("resize pod {pod}")) {
            Err(error) if error.is_invalid() || error.is_unsupported() => {
                let id = self.id;
                info!(cluster = id.name, namespace = id.namespace, pod, %error, "the pod will be replaced instead");
                Ok(())
            }
            resized => Ok(resized.map(drop)?),
        }
    }

    async fn patch_pod(&self, pod: &str, metadata: &Value) -> Result<Pod, StepError> {
        let patched = self.api::<Pod>().patch(pod, &as_manager(), &Patch::Merge(json!({ "metadata": metadata }))).await;
        Ok(patched.during(format!("patch pod {pod}"))?)
    }

    async fn annotate_pod(&self, pod: &str, uid: &str, name: &str, value: &str) -> Result<(), StepError> {
        self.patch_pod(pod, &json!({ "uid": uid, "annotations": { name: value } })).await.map(drop)
    }

    /// Sets a label, or removes it for `None`.
    async fn label_pod(&self, pod: &str, uid: &str, name: &str, value: Option<&str>) -> Result<(), StepError> {
        self.patch_pod(pod, &json!({ "uid": uid, "labels": { name: value } })).await.map(drop)
    }

    fn api<K: Resource<DynamicType = (), Scope = NamespaceResourceScope>>(&self) -> Api<K> {
        Api::namespaced(self.observer.client.clone(), &self.id.namespace)
    }

    /// Writes one of the cluster's own Secrets. Fails with a conflict if the Secret has changed since it was observed.
    async fn write_secret(&self, change: SecretChange, version: Option<&str>) -> Result<(), StepError> {
        let child = change.target();
        let present = Contents {
            operator: self.read_secret(Child::OperatorSecret).await?,
            nodes: self.read_secret(Child::SecuritySecret).await?,
        };
        let files = certificates::changed(change, &present, self.id, self.observed.now.as_second())?;
        let request = rotation::request(self.observed).filter(|_| change.fulfills_rotation_request());
        let mut secret = self.secret(child, version, files);
        secret.metadata.annotations = request.map(|it| [(ROTATED_AT_ANNOTATION.to_owned(), it.clone())].into());
        self.send_secret(child, &secret, &[CA_KEY, NEXT_CA_KEY]).await
    }

    async fn write_client_secret(&self, child: Child) -> Result<(), StepError> {
        let Observed { kubernetes, now, .. } = self.observed;
        let Some(due) = kubernetes.due_secrets.get(&child) else { return Ok(()) };
        let files = certificates::for_clients(child, &due.inputs.0, &kubernetes.cluster, now.as_second())?;
        let secret = self.secret(child, due.resource_version.as_deref(), files);
        self.observer.client_secrets.remove(&self.id.uid, child);
        let optional: &[&str] = if child == Child::Connection { &OPTIONAL_ENTRIES } else { &[] };
        self.send_secret(child, &secret, optional).await
    }

    fn secret(&self, child: Child, version: Option<&str>, files: Files) -> Secret {
        Secret {
            metadata: ObjectMeta { resource_version: version.map(str::to_owned), ..self.id.metadata(child) },
            data: Some(files.into_iter().map(|(name, bytes)| (name, ByteString(bytes))).collect()),
            type_: (child == Child::Connection).then(|| "servicebinding.io/redis".to_owned()),
            ..Secret::default()
        }
    }

    /// Creates a Secret, or changes it if it has a resource version. The `optional` entries that it lacks are removed.
    async fn send_secret(&self, child: Child, secret: &Secret, optional: &[&str]) -> Result<(), StepError> {
        let api = self.api::<Secret>();
        let written = if secret.metadata.resource_version.is_some() {
            let mut patch = json!(secret);
            for name in optional {
                // Indexing adds a null, which removes the key from the Secret.
                let _ = &mut patch["data"][name];
            }
            api.patch(&child.name(&self.id.name), &as_manager(), &Patch::Merge(patch)).await
        } else {
            api.create(&PostParams { field_manager: Some(MANAGER.to_owned()), ..PostParams::default() }, secret).await
        };
        Ok(written.map(drop).during(format!("write {}", child.describe(&self.id.name)))?)
    }

    /// Reads a Secret's files, which are empty if it does not exist. Also drops the cached Secret, which is about to
    /// change.
    async fn read_secret(&self, child: Child) -> Result<Files, StepError> {
        self.observer.secrets.remove(&self.id.uid, child);
        let secret = self.api::<Secret>().get_opt(&child.name(&self.id.name)).await;
        let secret = secret.during(format!("read {}", child.describe(&self.id.name)))?;
        Ok(files_of(secret.and_then(|secret| secret.data)))
    }
}

/// Adds a UID precondition, so that a newer object of the same name is not deleted.
fn with_uid_precondition(uid: &str, params: DeleteParams) -> DeleteParams {
    params.preconditions(Preconditions { uid: Some(uid.to_owned()), resource_version: None })
}

/// Returns the parameters for patches other than server-side apply.
fn as_manager() -> PatchParams {
    PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() }
}

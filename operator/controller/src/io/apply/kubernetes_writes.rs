//! Executes the plan steps that write to Kubernetes.

use std::sync::Arc;

use k8s_openapi::{
    ByteString,
    api::core::v1::{PersistentVolumeClaim, Pod, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{
    Api, Client, Resource,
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
        child_api::child_api,
        expiring_cache::ExpiringCache,
        kubernetes_error::KubernetesError,
    },
    logic::{
        children::{disruption_budget, secrets::NEXT_CA_KEY},
        drift,
        names::{
            CONTAINER, Child, HANDED_OVER_LABEL, Identity, LATE_ZONE_REVISION, MANAGER, REFRESHED_ANNOTATION,
            RESIZING_ANNOTATION, REVISION_LABEL, ROTATED_AT_ANNOTATION, SURGE_LABEL, ZONE_ANNOTATION,
        },
        observed::{
            Observed, client_secrets::OPTIONAL_ENTRIES, credentials::NamedSecret, resize::ContainerResources,
            secrets::OwnSecret,
        },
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

pub struct KubernetesWriter {
    /// All writes have [`MANAGER`] as their field manager.
    pub client: Client,
    /// The stored form (JSON text) of children that a mutating webhook changed when they were applied.
    pub stored: Arc<ExpiringCache<Child, Arc<str>>>,
    /// The cache of each cluster's own Secrets, shared with the observer.
    pub secrets: Arc<ExpiringCache<Child, OwnSecret>>,
    pub client_secrets: Arc<ExpiringCache<Child, NamedSecret>>,
}

impl KubernetesWriter {
    /// Executes one write step.
    pub async fn write(&self, observed: &Observed, write: &KubernetesWrite) -> Result<(), StepError> {
        let id = observed.id();
        let cluster = &id.name;
        let namespace = &id.namespace;
        match write {
            KubernetesWrite::WriteSecret { change, resource_version } => {
                info!(%cluster, %namespace, object = change.target().describe(cluster), ?change, "writing");
                self.write_secret(observed, *change, resource_version.as_deref()).await
            }
            KubernetesWrite::WriteClientSecret(child) => {
                info!(%cluster, %namespace, object = child.describe(cluster), "writing");
                self.write_client_secret(observed, *child).await
            }
            KubernetesWrite::PatchClaim { claim, patch } => {
                info!(%cluster, %namespace, claim, "changing the volume claim");
                let patched = self.claims(namespace).patch(claim, &as_manager(), &Patch::Strategic(patch)).await;
                Ok(patched.map(drop).map_err(KubernetesError::during(format!("change the volume claim {claim}")))?)
            }
            KubernetesWrite::DeleteClaim { claim, uid } => {
                info!(%cluster, %namespace, claim, "deleting the volume claim");
                let deleted =
                    self.claims(namespace).delete(claim, &with_uid_precondition(uid, DeleteParams::default())).await;
                Ok(deleted.map(drop).map_err(KubernetesError::during(format!("delete the volume claim {claim}")))?)
            }
            KubernetesWrite::ApplyChild { child, manifest, changed_field } => {
                info!(%cluster, %namespace, object = child.describe(cluster), changed_field, "applying");
                let target = if changed_field.is_some() { Target::Existing } else { Target::New };
                self.apply(&id, *child, manifest, target).await
            }
            KubernetesWrite::LowerReplicas { to, manifest } => {
                info!(%cluster, %namespace, to, "lowering replicas");
                self.require_unchanged_spec(observed).await?;
                self.apply(&id, Child::StatefulSet, manifest, Target::Existing).await
            }
            KubernetesWrite::CorrectScale { replicas } => {
                info!(%cluster, %namespace, replicas, "writing the actual size to /scale");
                self.correct_scale(observed, *replicas).await
            }
            KubernetesWrite::AdoptChild { child, uid } => {
                info!(%cluster, %namespace, object = child.describe(cluster), "adopting");
                self.adopt(&id, *child, uid).await
            }
            KubernetesWrite::DeleteChild { child, uid } => {
                info!(%cluster, %namespace, object = child.describe(cluster), "deleting");
                self.delete(&id, *child, uid).await
            }
            KubernetesWrite::EvictPod { pod, uid, resource_version } => {
                info!(%cluster, %namespace, pod, "evicting");
                self.evict(namespace, pod, uid, resource_version).await
            }
            KubernetesWrite::ResizePod { pod, uid, resources, annotation } => {
                info!(%cluster, %namespace, pod, "resizing in place");
                self.resize(&id, pod, uid, resources).await?;
                let metadata = json!({ "uid": uid, "annotations": { RESIZING_ANNOTATION: annotation } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::FinishResize { pod, uid, revision } => {
                info!(%cluster, %namespace, pod, "marking the resized pod as up to date");
                let labels = json!({ REVISION_LABEL: revision });
                let metadata = json!({ "uid": uid, "labels": labels, "annotations": { RESIZING_ANNOTATION: null } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::AnnotateZone { pod, uid, zone } => {
                info!(%cluster, %namespace, pod, zone, "annotating the pod with its zone");
                let metadata = json!({ "uid": uid, "annotations": { ZONE_ANNOTATION: zone } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::LabelSurgePod { pod, uid, is_surge_pod } => {
                info!(%cluster, %namespace, pod, is_surge_pod, "changing the pod's surge label");
                let metadata = json!({ "uid": uid, "labels": { SURGE_LABEL: is_surge_pod.then_some("true") } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::OutdateForZone { pod, uid } => {
                info!(%cluster, %namespace, pod, "marking the pod as outdated, because it started without its zone");
                let metadata = json!({ "uid": uid, "labels": { REVISION_LABEL: LATE_ZONE_REVISION } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::RefreshFiles { pod, uid, value } => {
                info!(%cluster, %namespace, pod, "annotating the pod to refresh its mounted files");
                let metadata = json!({ "uid": uid, "annotations": { REFRESHED_ANNOTATION: value } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
            KubernetesWrite::RemoveHandedOverLabel { pod, uid } => {
                info!(%cluster, %namespace, pod, "removing the pod's handed-over label");
                let metadata = json!({ "uid": uid, "labels": { HANDED_OVER_LABEL: null } });
                self.patch_pod(namespace, pod, &metadata).await.map(drop)
            }
        }
    }

    /// Applies a child. If a policy refuses a disruption budget of 0, applies a budget of 1 instead, which then counts
    /// as a webhook's change (rule O9, disruption budget).
    async fn apply(&self, id: &Identity, child: Child, manifest: &Value, target: Target) -> Result<(), StepError> {
        let stored = match self.send(id, child, manifest, target).await {
            Err(error) if child == Child::DisruptionBudget && (error.is_invalid() || error.is_forbidden()) => {
                let Some(open) = disruption_budget::instead_of_zero(manifest) else { return Err(error.into()) };
                info!(cluster = id.name, namespace = id.namespace, %error, "applying a budget of 1 instead");
                self.send(id, child, &open, target).await.map_err(|_| error)?
            }
            stored => stored?,
        };
        let stored = serde_json::to_value(stored).unwrap_or_default();
        if drift::was_mutated(manifest.clone(), &stored) {
            self.stored.insert(&id.uid, child, stored.to_string().into()).await;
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
    async fn send(
        &self,
        id: &Identity,
        child: Child,
        manifest: &Value,
        target: Target,
    ) -> Result<DynamicObject, KubernetesError> {
        let exists = target == Target::Existing;
        let name = child.name(&id.name);
        let api = child_api(&self.client, child, &id.namespace);
        let params = PatchParams { force: exists, ..PatchParams::apply(MANAGER) };
        let applied = api.patch(&name, &params, &Patch::Apply(manifest)).await.and_then(Bounded::readable);
        match applied.map_err(KubernetesError::during(format!("apply {}", child.describe(&id.name)))) {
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
    async fn require_unchanged_spec(&self, observed: &Observed) -> Result<(), StepError> {
        let id = observed.id();
        let api: Api<Bounded<CacheCluster>> = Api::namespaced(self.client.clone(), &id.namespace);
        let reading = KubernetesError::during(format!("read CacheCluster {}", id.name));
        let now = api.get(&id.name).await.map_err(reading)?;
        if now.meta().generation == observed.kubernetes.cluster.metadata.generation {
            return Ok(());
        }
        Err(StepError::SpecChanged(id.name))
    }

    /// Writes `replicas` through `/scale`, conditional on the resource version so that no concurrent write is lost.
    /// Uses a merge patch, because server-side apply on `/scale` fails with 500 if the field has no owner.
    async fn correct_scale(&self, observed: &Observed, replicas: u32) -> Result<(), StepError> {
        let id = observed.id();
        let version = &observed.kubernetes.cluster.metadata.resource_version;
        let scale = json!({ "metadata": { "resourceVersion": version }, "spec": { "replicas": replicas } });
        let api: Api<CacheCluster> = Api::namespaced(self.client.clone(), &id.namespace);
        let written = api.patch_scale(&id.name, &as_manager(), &Patch::Merge(scale)).await;
        Ok(written.map(drop).map_err(KubernetesError::during(format!("write the size of {} to /scale", id.name)))?)
    }

    async fn adopt(&self, id: &Identity, child: Child, uid: &str) -> Result<(), StepError> {
        let metadata = json!({ "uid": uid, "ownerReferences": [id.owner()] });
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        let adopted =
            child_api(&self.client, child, &id.namespace).patch(&child.name(&id.name), &as_manager(), &patch).await;
        let adopting = KubernetesError::during(format!("adopt {}", child.describe(&id.name)));
        Ok(adopted.map(drop).map_err(adopting)?)
    }

    /// Deletes a child. The pods of a `StatefulSet` are orphaned and keep running.
    async fn delete(&self, id: &Identity, child: Child, uid: &str) -> Result<(), StepError> {
        let params = with_uid_precondition(
            uid,
            if child == Child::StatefulSet { DeleteParams::orphan() } else { DeleteParams::default() },
        );
        let deleted = child_api(&self.client, child, &id.namespace).delete(&child.name(&id.name), &params).await;
        let deleting = KubernetesError::during(format!("delete {}", child.describe(&id.name)));
        Ok(deleted.map(drop).map_err(deleting)?)
    }

    /// Excludes the pod from the disruption budget, then evicts it: see [`crate::logic::plan::rolling_restart`].
    async fn evict(&self, namespace: &str, pod: &str, uid: &str, resource_version: &str) -> Result<(), StepError> {
        let labels = json!({ HANDED_OVER_LABEL: "true" });
        let metadata = json!({ "uid": uid, "resourceVersion": resource_version, "labels": labels });
        let labelled = self.patch_pod(namespace, pod, &metadata).await?;
        let unchanged =
            Preconditions { uid: Some(uid.to_owned()), resource_version: labelled.metadata.resource_version };
        let options = DeleteParams::default().preconditions(unchanged);
        // Not `Api::evict`: it misspells `deleteOptions`, so the API server ignores them.
        let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": pod }, "deleteOptions": options });
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), namespace);
        let evicted = pods.create_subresource::<_, Value>("eviction", pod, &PostParams::default(), &eviction).await;
        let evicted = evicted.map_err(KubernetesError::during(format!("evict pod {pod}")));
        evicted.map(drop).map_err(|error| match error.refusing_budget() {
            Some(reason) => StepError::EvictionRefused { pod: pod.to_owned(), reason: reason.to_owned() },
            None => error.into(),
        })
    }

    /// Resizes a pod in place. Also succeeds if Kubernetes can't resize it: the next reconcile finds the pod's spec
    /// unchanged and replaces the pod. A quota that forbids the resize is an error, because it would forbid the
    /// replacement too.
    async fn resize(
        &self,
        id: &Identity,
        pod: &str,
        uid: &str,
        resources: &ContainerResources,
    ) -> Result<(), StepError> {
        let containers = json!([{ "name": CONTAINER, "resources": resources }]);
        let patch = Patch::Strategic(json!({ "metadata": { "uid": uid }, "spec": { "containers": containers } }));
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), &id.namespace);
        let resized = pods.patch_subresource("resize", pod, &as_manager(), &patch).await;
        match resized.map_err(KubernetesError::during(format!("resize pod {pod}"))) {
            Err(error) if error.is_invalid() || error.is_unsupported() => {
                info!(cluster = id.name, namespace = id.namespace, pod, %error, "the pod will be replaced instead");
                Ok(())
            }
            resized => Ok(resized.map(drop)?),
        }
    }

    async fn patch_pod(&self, namespace: &str, pod: &str, metadata: &Value) -> Result<Pod, StepError> {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), namespace);
        let patched = pods.patch(pod, &as_manager(), &Patch::Merge(json!({ "metadata": metadata }))).await;
        Ok(patched.map_err(KubernetesError::during(format!("patch pod {pod}")))?)
    }

    fn claims(&self, namespace: &str) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client.clone(), namespace)
    }

    /// Writes one of the cluster's own Secrets. Fails with a conflict if the Secret has changed since it was observed.
    async fn write_secret(
        &self,
        observed: &Observed,
        change: SecretChange,
        version: Option<&str>,
    ) -> Result<(), StepError> {
        let id = observed.id();
        let child = change.target();
        let present = Contents {
            operator: self.read_secret(&id, Child::OperatorSecret).await?,
            nodes: self.read_secret(&id, Child::SecuritySecret).await?,
        };
        let files = certificates::changed(change, &present, &id, observed.now.as_second())?;
        let request = rotation::request(observed).filter(|_| change.fulfills_rotation_request());
        let secret = Secret {
            metadata: ObjectMeta {
                resource_version: version.map(str::to_owned),
                annotations: request.map(|request| [(ROTATED_AT_ANNOTATION.to_owned(), request.clone())].into()),
                ..id.metadata(child)
            },
            data: Some(files.into_iter().map(|(name, bytes)| (name, ByteString(bytes))).collect()),
            ..Secret::default()
        };
        self.send_secret(&id, child, &secret, &[CA_KEY, NEXT_CA_KEY]).await
    }

    async fn write_client_secret(&self, observed: &Observed, child: Child) -> Result<(), StepError> {
        let id = observed.id();
        let Some(due) = observed.kubernetes.due_secrets.get(&child) else { return Ok(()) };
        let files =
            certificates::for_clients(child, &due.inputs.0, &observed.kubernetes.cluster, observed.now.as_second())?;
        let secret = Secret {
            metadata: ObjectMeta { resource_version: due.resource_version.clone(), ..id.metadata(child) },
            data: Some(files.into_iter().map(|(name, bytes)| (name, ByteString(bytes))).collect()),
            type_: (child == Child::Connection).then(|| "servicebinding.io/redis".to_owned()),
            ..Secret::default()
        };
        self.client_secrets.remove(&id.uid, child).await;
        let optional: &[&str] = if child == Child::Connection { &OPTIONAL_ENTRIES } else { &[] };
        self.send_secret(&id, child, &secret, optional).await
    }

    /// Creates a Secret, or changes it if it has a resource version. The `optional` entries that it lacks are removed.
    async fn send_secret(
        &self,
        id: &Identity,
        child: Child,
        secret: &Secret,
        optional: &[&str],
    ) -> Result<(), StepError> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &id.namespace);
        let written = if secret.metadata.resource_version.is_some() {
            let mut patch = json!(secret);
            for name in optional {
                // Indexing adds a null, which removes the key from the Secret.
                let _ = &mut patch["data"][name];
            }
            api.patch(&child.name(&id.name), &as_manager(), &Patch::Merge(patch)).await
        } else {
            api.create(&PostParams { field_manager: Some(MANAGER.to_owned()), ..PostParams::default() }, secret).await
        };
        Ok(written.map(drop).map_err(KubernetesError::during(format!("write {}", child.describe(&id.name))))?)
    }

    /// Reads a Secret's files, which are empty if it does not exist. Also drops the cached Secret, which is about to
    /// change.
    async fn read_secret(&self, id: &Identity, child: Child) -> Result<Files, StepError> {
        self.secrets.remove(&id.uid, child).await;
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &id.namespace);
        let reading = KubernetesError::during(format!("read {}", child.describe(&id.name)));
        let secret = api.get_opt(&child.name(&id.name)).await.map_err(reading)?;
        Ok(secret.and_then(|secret| secret.data).into_iter().flatten().map(|(name, bytes)| (name, bytes.0)).collect())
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

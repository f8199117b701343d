//! Writes the status of a CacheCluster and publishes its events.

use std::{collections::HashMap, sync::Arc};

use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams},
    runtime::events::{Event as KubernetesEvent, EventType, Recorder},
};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tracing::warn;

use super::{
    bounded::Bounded,
    kubernetes_error::{During, KubernetesError},
    metrics::Metrics,
};
use crate::{
    crd::{API_VERSION, CacheCluster, KIND},
    logic::{
        drift::hash,
        names::{ClusterName, Identity, MANAGER},
        observed::Observed,
        report::{Report, events::Event},
    },
};

/// Resource versions of the statuses that this process wrote last.
///
/// A watch cache may lag behind our own write. A reconcile that read the older status would, for example, publish the
/// same event again.
#[derive(Default)]
pub struct WrittenVersions(Mutex<HashMap<ClusterName, u64>>);

impl WrittenVersions {
    /// Whether `cluster` is older than the status that was written last.
    pub fn is_newer_than(&self, cluster: &CacheCluster) -> bool {
        let version = cluster.metadata.resource_version.as_ref().and_then(|version| version.parse::<u64>().ok());
        let written = self.0.lock().get(&Identity::of(cluster).cluster()).copied();
        matches!((version, written), (Some(version), Some(written)) if version < written)
    }

    /// Drops the entry of a deleted cluster.
    pub fn forget(&self, cluster: &ClusterName) {
        self.0.lock().remove(cluster);
    }
}

pub struct StatusWriter {
    pub client: Client,
    /// Publishes events, and deduplicates repeated ones.
    pub events: Recorder,
    /// Shared with the observer.
    pub written: Arc<WrittenVersions>,
    pub metrics: Arc<Metrics>,
}

impl StatusWriter {
    /// Writes the status if it has changed, then publishes the report's events.
    pub async fn write(&self, observed: &Observed, report: &Report) -> Result<(), KubernetesError> {
        let id = observed.id();
        let cluster = &observed.kubernetes.cluster;
        if cluster.status.as_ref() != Some(&report.status) {
            let written = apply_status(&self.client, &id.namespace, &id.name, Some(&id.uid), &report.status).await?;
            if let Some(version) = written.meta().resource_version.as_ref().and_then(|version| version.parse().ok()) {
                self.written.0.lock().insert(id.cluster(), version);
            }
            self.metrics.status_written();
        }
        for event in &report.events {
            self.publish(cluster, event).await;
        }
        Ok(())
    }

    /// Publishes an event. Best effort: a failure is only logged.
    async fn publish(&self, cluster: &CacheCluster, event: &Event) {
        let event = KubernetesEvent {
            type_: if event.is_warning { EventType::Warning } else { EventType::Normal },
            reason: event.reason.clone(),
            note: Some(event.message.clone()).filter(|message| !message.is_empty()),
            // The recorder deduplicates events that differ only in their message, and keeps the first. A distinct
            // action per message prevents that.
            action: format!("Reconcile-{}", hash(&json!(event.message))),
            secondary: None,
        };
        if let Err(error) = self.events.publish(&event, &cluster.object_ref(&())).await {
            let metadata = &cluster.metadata;
            warn!(cluster = metadata.name.as_deref(), namespace = metadata.namespace.as_deref(), %error, "cannot publish an event");
        }
    }
}

/// Writes a status with server-side apply. Fails if the CacheCluster has another UID by now.
pub async fn apply_status(
    client: &Client,
    namespace: &str,
    name: &str,
    uid: Option<&str>,
    status: &impl Serialize,
) -> Result<Bounded<CacheCluster>, KubernetesError> {
    let api = Api::namespaced(client.clone(), namespace);
    let metadata = json!({ "name": name, "uid": uid });
    let patch = json!({ "apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "status": status });
    let written = api.patch_status(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(patch)).await;
    written.during(format!("write the status of {name}"))
}

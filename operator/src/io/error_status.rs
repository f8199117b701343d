//! Writes an error to the status of a CacheCluster that can't be observed. Otherwise the last status would remain and
//! look healthy.

use k8s_openapi::jiff::Timestamp;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
    core::{ApiResource, DynamicObject},
};
use serde_json::json;
use tracing::warn;

use super::kubernetes_error::KubernetesError;
use crate::{
    crd::{API_VERSION, CacheCluster, KIND},
    logic::{names::MANAGER, report::unreadable::with_error},
};

/// Writes `error` to the status. Best effort: a failure is only logged.
pub async fn write_error(client: &Client, namespace: &str, name: &str, error: &str) {
    if let Err(failure) = try_write(client, namespace, name, error).await {
        warn!(cluster = name, namespace, error = %failure, "cannot report an error in the status");
    }
}

async fn try_write(client: &Client, namespace: &str, name: &str, error: &str) -> Result<(), KubernetesError> {
    // Read the object untyped, because it may be the one that fails to parse.
    let api: Api<DynamicObject> =
        Api::namespaced_with(client.clone(), namespace, &ApiResource::erase::<CacheCluster>(&()));
    let reading = KubernetesError::during(format!("read CacheCluster {name}"));
    let Some(cluster) = api.get_opt(name).await.map_err(reading)? else { return Ok(()) };
    let status = with_error(&cluster.data["status"], cluster.metadata.generation, error, Timestamp::now());
    let Some(status) = status else { return Ok(()) };
    let patch = json!({
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": { "name": name, "uid": cluster.metadata.uid },
        "status": status,
    });
    let written = api.patch_status(name, &PatchParams::apply(MANAGER).force(), &Patch::Apply(patch)).await;
    written.map(drop).map_err(KubernetesError::during(format!("write the status of {name}")))
}

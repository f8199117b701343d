//! Writes an error to the status of a CacheCluster that can't be observed. Otherwise the last status would remain and
//! look healthy.

use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client, api::GetParams, core::Request};
use serde::Deserialize;
use serde_json::Value;
use tracing::warn;

use super::{
    bounded::{Bounded, Identifiers},
    kubernetes_error::{During, KubernetesError},
    status_writer::apply_status,
};
use crate::{crd::CacheCluster, logic::report::unreadable::with_error};

/// Writes `error` to the status. Best effort: a failure is only logged.
pub async fn write_error(client: &Client, namespace: &str, name: &str, error: &str) {
    if let Err(failure) = try_write(client, namespace, name, error).await {
        warn!(cluster = name, namespace, error = %failure, "cannot report an error in the status");
    }
}

async fn try_write(client: &Client, namespace: &str, name: &str, error: &str) -> Result<(), KubernetesError> {
    /// Skips the spec, which may be what fails to parse.
    #[derive(Deserialize)]
    struct WithoutSpec {
        metadata: Identifiers,
        #[serde(default)]
        status: Value,
    }

    let api: Api<Bounded<CacheCluster>> = Api::namespaced(client.clone(), namespace);
    let reading = format!("read CacheCluster {name}");
    let request = Request::new(api.resource_url()).get(name, &GetParams::default());
    let cluster: WithoutSpec = match client.request(request.map_err(kube::Error::BuildRequest).during(&reading)?).await
    {
        Err(kube::Error::Api(status)) if status.is_not_found() => return Ok(()),
        found => found.during(reading)?,
    };
    let status = with_error(&cluster.status, cluster.metadata.generation, error, Timestamp::now());
    let Some(status) = status else { return Ok(()) };
    apply_status(client, namespace, name, cluster.metadata.uid.as_deref(), &status).await.map(drop)
}

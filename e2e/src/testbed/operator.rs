//! The operator: its installation, as users do it, and its failures.

use super::kubernetes::Kubernetes;
use super::wait::Wait;
use crate::source_tree;
use anyhow::{Context, Result};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt};
use std::path::Path;
use std::time::Duration;

pub const NAMESPACE: &str = "mizuya-system";
/// The name of its Deployment.
pub const DEPLOYMENT: &str = "mizuya-operator";
/// The label selector of its pods.
pub const PODS: &str = "app.kubernetes.io/name=mizuya-operator";
/// The manifest that users apply to install the operator.
const MANIFEST: &str = "manifests/install.yaml";
/// How long the operator may take to become available.
const AVAILABLE_LIMIT: Duration = Duration::from_mins(2);

/// Installs the operator of this tree and waits for it.
pub async fn install(kubernetes: &Kubernetes) -> Result<()> {
    install_from(kubernetes, &source_tree().join(MANIFEST)).await
}

/// Installs the operator of this manifest. An installed operator is restarted, because a rebuilt image has the same tag
/// as the previous one.
pub async fn install_from(kubernetes: &Kubernetes, manifest: &Path) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(kubernetes.client.clone(), NAMESPACE);
    let installed = deployments.get_opt(DEPLOYMENT).await?.is_some();
    let file = manifest.to_str().context("the manifest's path is not UTF-8")?;
    kubernetes.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", file]).await?;
    if installed {
        kubernetes
            .kubectl(&["rollout", "restart", "--namespace", NAMESPACE, &format!("deployment/{DEPLOYMENT}")])
            .await?;
    }
    wait_until_available(kubernetes).await
}

/// Removes everything that [`install`] created. With the CRD all `CacheCluster`s are deleted.
pub async fn uninstall(kubernetes: &Kubernetes) -> Result<()> {
    let file = source_tree().join(MANIFEST);
    let file = file.to_str().context("the source tree's path is not UTF-8")?;
    kubernetes.kubectl(&["delete", "--ignore-not-found", "--wait", "--timeout=120s", "-f", file]).await.map(drop)
}

/// Waits until the operator's Deployment is available and no older pods are left.
async fn wait_until_available(kubernetes: &Kubernetes) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(kubernetes.client.clone(), NAMESPACE);
    Wait::new("the operator to be available", AVAILABLE_LIMIT)
        .for_object(deployments, DEPLOYMENT, |deployment| Ok(deployment.is_some_and(is_available).then_some(())))
        .await
}

/// Fails if the operator is not installed.
pub async fn require_installed(kubernetes: &Kubernetes) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(kubernetes.client.clone(), NAMESPACE);
    deployments.get_opt(DEPLOYMENT).await?.context("the operator is not installed: run `make install`").map(drop)
}

/// Deletes all of the operator's pods without a grace period.
pub async fn kill(kubernetes: &Kubernetes) -> Result<()> {
    let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), NAMESPACE);
    let selected = ListParams::default().labels(PODS);
    let found = pods.list(&selected).await?;
    anyhow::ensure!(!found.items.is_empty(), "the operator has no pods to kill");
    for pod in found {
        pods.delete(&pod.name_any(), &DeleteParams::default().grace_period(0)).await?;
    }
    Ok(())
}

/// Sets the number of the operator's pods and waits for it.
pub async fn scale(kubernetes: &Kubernetes, replicas: i32) -> Result<()> {
    let count = format!("--replicas={replicas}");
    kubernetes.kubectl(&["scale", "--namespace", NAMESPACE, &count, &format!("deployment/{DEPLOYMENT}")]).await?;
    if replicas > 0 {
        return wait_until_available(kubernetes).await;
    }
    let pods: Api<Pod> = Api::namespaced(kubernetes.client.clone(), NAMESPACE);
    let selection = kube::runtime::watcher::Config::default().labels(PODS);
    Wait::new("the operator to be deleted", AVAILABLE_LIMIT)
        .for_objects(pods, selection, |pods| Ok(pods.is_empty().then_some(())))
        .await
}

fn is_available(deployment: &Deployment) -> bool {
    let Some(status) = &deployment.status else { return false };
    let wanted = deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
    status.observed_generation == deployment.metadata.generation
        && status.updated_replicas == Some(wanted)
        && status.available_replicas == Some(wanted)
        && status.replicas == Some(wanted)
}

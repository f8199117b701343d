//! Plans the creations, corrections and deletions that make the children match the spec (rule O14, only differences).

use serde_json::{Value, json};

use super::{step::KubernetesWrite, volume_changes::claim_templates_differ};
use crate::logic::{
    children::{DesiredState, RenderError, config_map},
    drift,
    names::Child,
    observed::KubernetesState,
};

/// Returns the writes in the order of [`Child::ALL`]. A paused cluster only gets writes to its disruption budget.
pub fn child_writes(
    kubernetes: &KubernetesState,
    desired: &DesiredState<'_>,
) -> Result<Vec<KubernetesWrite>, RenderError> {
    let mut writes = Vec::new();
    let is_paused = kubernetes.cluster.spec.paused;
    let rendered = Child::ALL.into_iter().filter(|child| !child.is_secret());
    for child in rendered.filter(|child| !is_paused || *child == Child::DisruptionBudget) {
        writes.extend(child_write(kubernetes, desired, child)?);
    }
    Ok(writes)
}

/// Returns the write that makes one child match the spec, or `None` if it already does.
pub fn child_write(
    kubernetes: &KubernetesState,
    desired: &DesiredState<'_>,
    child: Child,
) -> Result<Option<KubernetesWrite>, RenderError> {
    let live = kubernetes.children.get(&child);
    let is_recreated = match child {
        Child::StatefulSet => claim_templates_differ(kubernetes, &desired.cluster.spec),
        Child::Arbiter => kubernetes.arbiter.has_other_volume(desired.cluster.spec.storage.as_ref()),
        _ => false,
    };
    Ok(match (desired.render(child)?, live) {
        (Some(manifest), None) => Some(KubernetesWrite::ApplyChild { child, manifest, changed_field: None }),
        (Some(manifest), Some(live)) if !is_recreated => {
            let stored = kubernetes.stored.get(&child);
            let is_as_stored = || stored.is_some_and(|stored| drift::is_as_stored(&manifest, stored, live));
            drift::first_difference(&manifest, live).filter(|_| !is_as_stored()).map(|path| {
                let manifest = if child == Child::StatefulSet { with_version_of(live, manifest) } else { manifest };
                KubernetesWrite::ApplyChild { child, manifest, changed_field: Some(path) }
            })
        }
        (_, Some(live)) => Some(KubernetesWrite::DeleteChild { child, uid: text(live, "/metadata/uid") }),
        (None, None) => None,
    })
}

/// Returns the writes that close the egress of existing policies if the operator forbids it. An invalid spec must not
/// keep it open (rule O33, network policies).
pub fn forbidden_egress(kubernetes: &KubernetesState, desired: &DesiredState<'_>) -> Vec<KubernetesWrite> {
    let write = |child: Child| {
        let live = kubernetes.children.get(&child).filter(|_| desired.operator.forbids_egress)?;
        let allowed = desired.render(child).ok()??;
        let is_open = live["spec"]["egress"].is_array() && live["spec"]["egress"] != allowed["spec"]["egress"];
        child_write(kubernetes, desired, child).ok()?.filter(|_| is_open)
    };
    [Child::NetworkPolicy, Child::InvalidationPolicy].into_iter().filter_map(write).collect()
}

/// Returns the write that turns users off. An invalid spec must not keep them at work.
pub fn revocations(kubernetes: &KubernetesState, desired: &DesiredState<'_>) -> Option<KubernetesWrite> {
    let child = Child::Settings;
    let live = kubernetes.children.get(&child).filter(|_| !kubernetes.cluster.spec.paused)?;
    let manifest = drift::with_rendered_hash(json!(config_map::with_revocations(desired, live)?));
    Some(KubernetesWrite::ApplyChild { child, changed_field: drift::first_difference(&manifest, live), manifest })
}

/// Returns the write that lowers the `StatefulSet` to `to` pods (rule O7, leader and live reads). `None` if the
/// `StatefulSet` does not exist or can't be rendered.
pub fn lower_replicas(kubernetes: &KubernetesState, desired: &DesiredState<'_>, to: u32) -> Option<KubernetesWrite> {
    let stopped_replicas = (to == 0).then(|| kubernetes.current_replicas());
    let lowered = DesiredState { replicas: to as i32, stopped_replicas, ..desired.clone() };
    let manifest = lowered.render(Child::StatefulSet).ok()??;
    let live = kubernetes.children.get(&Child::StatefulSet)?;
    Some(KubernetesWrite::LowerReplicas { to, manifest: with_version_of(live, manifest) })
}

/// Adds the observed resource version as a precondition, so that the number of pods is never set from a stale view
/// (rule O7, leader and live reads).
fn with_version_of(live: &Value, mut manifest: Value) -> Value {
    manifest["metadata"]["resourceVersion"] = text(live, "/metadata/resourceVersion").into();
    manifest
}

fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

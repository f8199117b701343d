//! The objects of a cache's arbiter (rule O42, arbiter).

use k8s_openapi::api::{apps::v1::StatefulSet, core::v1::Pod};

use super::pod::PodState;
use crate::{
    crd::Storage,
    logic::names::{ARBITER, Identity},
};

#[derive(Clone, Debug, Default)]
pub struct Arbiter {
    /// `None` if the `StatefulSet` does not exist or another owner controls it.
    pub stateful_set: Option<StatefulSet>,
    /// Outlives its `StatefulSet` for a moment.
    pub pod: Option<PodState>,
}

impl Arbiter {
    pub(super) fn new(id: &Identity, stateful_set: Option<StatefulSet>, pods: &[&Pod]) -> Self {
        let is_arbiter =
            |pod: &&&Pod| id.has_labelled_as(ARBITER, &pod.metadata) && pod.metadata.name == Some(id.arbiter_pod());
        let pod = pods.iter().find(is_arbiter).map(|pod| PodState::of(pod));
        Self { stateful_set: stateful_set.filter(|set| id.controls(&set.metadata)), pod }
    }

    /// Whether the pod is from an older template. `None` until Kubernetes has processed the newest.
    pub fn is_outdated(&self) -> Option<bool> {
        let (Some(set), Some(pod)) = (&self.stateful_set, &self.pod) else { return Some(false) };
        let status = set.status.as_ref().filter(|status| status.observed_generation == set.metadata.generation)?;
        Some(*status.update_revision.as_ref()? != pod.revision)
    }

    /// Whether the `StatefulSet` has to be recreated, because this `storage` adds, removes or changes its volume.
    pub fn has_other_volume(&self, storage: Option<&Storage>) -> bool {
        let Some(spec) = self.stateful_set.as_ref().and_then(|set| set.spec.as_ref()) else { return false };
        let claim = spec.volume_claim_templates.iter().flatten().find_map(|claim| claim.spec.as_ref());
        claim.map(|claim| &claim.storage_class_name) != storage.map(|storage| &storage.storage_class_name)
    }
}

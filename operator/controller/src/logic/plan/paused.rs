//! Reports the changes that are pending while `spec.paused` is set.

use mizuya_wire::Reason;

use super::{
    child_writes::child_write, live_settings::changed_settings, pod_problems::pod_problem, progress::ClusterProgress,
};
use crate::logic::{
    children::{DesiredState, RenderError},
    names::Child,
    observed::Observed,
};

/// Returns the progress of a paused cluster that differs from its spec.
pub fn waiting() -> ClusterProgress {
    ClusterProgress::in_progress(
        Reason::Paused,
        "the cluster differs from its spec; set spec.paused to false to apply the changes",
    )
}

/// Returns the progress to report if unpausing would change a child or a node setting, otherwise `None`.
pub fn pending_changes(
    observed: &Observed,
    desired: &DesiredState<'_>,
) -> Result<Option<ClusterProgress>, RenderError> {
    let kubernetes = &observed.kubernetes;
    // Render with the old generation: pausing has raised it, which would look like a change of the settings file.
    let mut cluster = kubernetes.cluster.clone();
    cluster.metadata.generation = kubernetes.settings_generation();
    let desired = DesiredState { cluster: &cluster, ..desired.clone() };
    let mut differs = changed_settings(observed).is_some();
    for child in Child::ALL.into_iter().filter(|child| !child.is_secret() && *child != Child::DisruptionBudget) {
        differs |= child_write(kubernetes, &desired, child)?.is_some();
    }
    Ok(differs.then(|| pod_problem(observed).map_or_else(waiting, |problem| problem.followed_by("Also", &waiting()))))
}

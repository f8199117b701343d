//! The `PodDisruptionBudget`: how many pods `kubectl drain` and others may evict (rule O9, disruption budget).
//!
//! [`crate::logic::plan::disruption_budget`] decides on the number.

use serde_json::{Value, json};

use super::{DesiredState, without_label};
use crate::logic::names::{Child, HANDED_OVER_LABEL, Identity, ZERO_REFUSED_ANNOTATION};

/// Annotation that tells a user whose `kubectl drain` is blocked how to proceed.
const HELP_ANNOTATION: &str = "cache.mizuya.dev/if-the-operator-is-down";

/// The variable part of the disruption budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    pub max_unavailable: i32,
    /// Whether the budget also covers unready pods. Otherwise they can always be evicted.
    pub protects_unready_pods: bool,
}

/// Renders the budget. Its selector excludes drained pods, so the operator can evict them while all others stay
/// protected.
pub fn render(desired: &DesiredState<'_>, budget: Budget) -> Value {
    let Identity { name, namespace, .. } = &desired.id;
    let help = format!(
        "allow one pod at a time with: kubectl patch pdb {name} -n {namespace} -p '{{\"spec\":{{\"maxUnavailable\":1}}}}'"
    );
    let mut selector = desired.id.members_selector();
    selector.match_expressions.get_or_insert_default().push(without_label(HANDED_OVER_LABEL));
    let fields = json!({
        "maxUnavailable": budget.max_unavailable,
        "selector": selector,
        "unhealthyPodEvictionPolicy": if budget.protects_unready_pods { "IfHealthyBudget" } else { "AlwaysAllow" },
    });
    let mut manifest = desired.id.manifest(Child::DisruptionBudget, &fields);
    manifest["metadata"]["annotations"][HELP_ANNOTATION] = help.into();
    manifest
}

/// Turns a rendered budget of 0 into a budget of 1 that records the refusal. Returns `None` for any other budget.
pub fn instead_of_zero(manifest: &Value) -> Option<Value> {
    let mut open = Some(manifest).filter(|manifest| manifest["spec"]["maxUnavailable"] == 0)?.clone();
    open["spec"]["maxUnavailable"] = 1.into();
    open["metadata"]["annotations"][ZERO_REFUSED_ANNOTATION] = "true".into();
    Some(open)
}

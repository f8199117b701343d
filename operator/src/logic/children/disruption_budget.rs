//! The `PodDisruptionBudget`: how many pods `kubectl drain` and others may evict (rule O9, disruption budget).
//!
//! [`crate::logic::plan::disruption_budget`] decides on the number.

use k8s_openapi::{
    api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec},
    apimachinery::pkg::{
        apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
        util::intstr::IntOrString,
    },
};

use super::DesiredState;
use crate::logic::names::{Child, HANDED_OVER_LABEL};

/// The selector leaves out pods whose node was drained: the operator can evict them while all others are protected.
pub fn render(desired: &DesiredState<'_>, max_unavailable: i32) -> PodDisruptionBudget {
    PodDisruptionBudget {
        metadata: desired.id.metadata(Child::DisruptionBudget),
        spec: Some(PodDisruptionBudgetSpec {
            max_unavailable: Some(IntOrString::Int(max_unavailable)),
            selector: Some(LabelSelector {
                match_labels: Some(desired.id.labels()),
                match_expressions: Some(vec![LabelSelectorRequirement {
                    key: HANDED_OVER_LABEL.to_owned(),
                    operator: "DoesNotExist".to_owned(),
                    values: None,
                }]),
            }),
            unhealthy_pod_eviction_policy: Some("IfHealthyBudget".to_owned()),
            ..PodDisruptionBudgetSpec::default()
        }),
        ..PodDisruptionBudget::default()
    }
}

//! Scenario tests of the planner: what a user does, and what the operator then does step by step.

mod arbiter;
mod autoscaling;
mod certificates;
mod changed_minds;
mod children;
mod combined_changes;
mod guards;
mod in_place;
mod loads;
mod lost_nodes;
mod missing_copies;
mod observation;
mod preview;
mod refused_resources;
mod replicas;
mod rolling_restart;
mod scale_down;
mod shown_changes;
mod status;
mod stop;
mod volumes;
mod zones;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use mizuya_operator::{crd::CacheClusterStatus, logic::plan::progress::ClusterProgress};

use crate::world;

fn reason(progress: &ClusterProgress) -> &str {
    match progress {
        ClusterProgress::Complete => "Complete",
        ClusterProgress::InProgress { reason, .. } | ClusterProgress::Blocked { reason, .. } => reason.into(),
    }
}

fn message(progress: &ClusterProgress) -> &str {
    match progress {
        ClusterProgress::Complete => "",
        ClusterProgress::InProgress { message, .. } | ClusterProgress::Blocked { message, .. } => message,
    }
}

fn condition(status: &CacheClusterStatus, kind: &str) -> Condition {
    status.conditions.iter().find(|condition| condition.type_ == kind).expect(kind).clone()
}

//! The settings that are pushed to running nodes over the admin service: replication factor, quorums and `readFrom`
//! (rule O1, live settings).

use mizuya_wire::{Reason, admin::LiveSettings};

use super::{
    capacity::{self, ClusterSize},
    progress::ClusterProgress,
};
use crate::{crd::ReadFrom, logic::observed::Observed};

/// Returns the spec's settings if they differ from the newest topology's. The generation is raised, because nodes
/// accept only a higher one.
pub fn changed_settings(observed: &Observed) -> Option<LiveSettings> {
    let current = observed.nodes.newest_reply()?.settings.as_ref()?;
    let cluster = &observed.kubernetes.cluster;
    let replication = cluster.spec.effective_replication();
    let factor = if refused_factor(observed).is_some() { current.factor } else { replication.factor as u32 };
    let desired = LiveSettings {
        generation: current.generation,
        factor,
        read_quorum: factor.min(replication.read_quorum as u32),
        write_quorum: factor.min(replication.write_quorum as u32),
        member_count_quorum: replication.member_count_quorum.to_wire(),
        reads_from_nearest: replication.read_from == ReadFrom::Nearest,
    };
    let generation = (cluster.metadata.generation.unwrap_or_default() as u64).max(current.generation.saturating_add(1));
    let has_changed = desired != *current && observed.kubernetes.is_clustered();
    has_changed.then_some(LiveSettings { generation, ..desired })
}

/// Returns why a higher factor is held back: more copies leave less capacity, as a scale-down does (rule O6,
/// preflight). Only pods that serve count, so memory that the same change adds comes first.
pub fn refused_factor(observed: &Observed) -> Option<ClusterProgress> {
    let kubernetes = &observed.kubernetes;
    let current = observed.nodes.newest_reply()?.settings.as_ref()?.factor;
    let desired = kubernetes.desired_replicas();
    let size = ClusterSize::of(observed, kubernetes.serving_pods().filter(|ordinal| *ordinal < desired))?;
    let wanted = kubernetes.cluster.spec.effective_replication().factor as u32;
    if !kubernetes.is_clustered() || wanted.min(desired) <= current {
        return None;
    }
    let Err(shortfall) = capacity::check(observed, size) else {
        return capacity::awaited_rules(observed, "raise replication.factor");
    };
    let message = format!("replication.factor stays at {current}: {shortfall}");
    Some(ClusterProgress::blocked(Reason::ScaleInBlocked, message))
}

//! The settings that are pushed to running nodes over the admin service: replication factor and quorums (rule O1, live
//! settings).

use mizuya_wire::admin::LiveSettings;

use crate::logic::observed::Observed;

/// Returns the spec's settings if they differ from the newest topology's. The generation is raised, because nodes
/// accept only a higher one.
pub fn changed_settings(observed: &Observed) -> Option<LiveSettings> {
    let current = observed.nodes.newest_reply()?.settings.as_ref()?;
    let cluster = &observed.kubernetes.cluster;
    let replication = cluster.spec.effective_replication();
    let desired = LiveSettings {
        generation: current.generation,
        factor: replication.factor as u32,
        read_quorum: replication.read_quorum as u32,
        write_quorum: replication.write_quorum as u32,
        member_count_quorum: replication.member_count_quorum.to_wire(),
    };
    let generation = (cluster.metadata.generation.unwrap_or_default() as u64).max(current.generation + 1);
    let has_changed = desired != *current && observed.kubernetes.is_clustered();
    has_changed.then_some(LiveSettings { generation, ..desired })
}

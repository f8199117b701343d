//! Limits the numbers in a node's reply, which a tenant's image writes (rule O37, one object), so that no sum or
//! product of them overflows, and no loop over them takes long.

use mizuya_wire::admin::{StatusReply, Totals};

/// More than the nodes, partitions or copies that a cache can have.
const MAX_COUNT: u32 = 1 << 15;
/// A pebibyte, or a million commands a second for 35 years.
const MAX_AMOUNT: u64 = 1 << 50;

pub(super) fn limit(reply: &mut StatusReply) {
    counts([
        &mut reply.member_quorum,
        &mut reply.voters_reachable,
        &mut reply.partitions,
        &mut reply.partitions_under_replicated,
        &mut reply.partitions_unavailable,
        &mut reply.partitions_moving,
        &mut reply.partitions_lacking_memory,
    ]);
    amounts([&mut reply.resident_bytes, &mut reply.snapshot_unix_ms]);
    amounts(&mut reply.cpu_millicores);
    reply.totals.iter_mut().for_each(totals);
    if let Some(settings) = &mut reply.settings {
        counts([&mut settings.factor, &mut settings.read_quorum, &mut settings.write_quorum]);
    }
    if let Some(transfer) = &mut reply.transfer {
        amounts([&mut transfer.bytes_moved, &mut transfer.bytes_left].into_iter().chain(&mut transfer.seconds_left));
    }
    if let Some(loads) = &mut reply.loads {
        counts([&mut loads.open_connections, &mut loads.max_connections]);
    }
    for member in &mut reply.members {
        counts([&mut member.primaries, &mut member.replicas, &mut member.replicas_syncing]);
        member.totals.iter_mut().for_each(totals);
    }
    for window in &mut reply.sizing_windows {
        counts(window.curve.iter_mut().map(|point| &mut point.nodes).chain([&mut window.nodes]));
        amounts(window.curve.iter_mut().map(|point| &mut point.misses));
        amounts([&mut window.duration_ms, &mut window.age_ms, &mut window.reads, &mut window.sampled_reads]);
    }
    for rule in &mut reply.compression {
        amounts([&mut rule.bytes, &mut rule.saved_bytes, &mut rule.written_bytes]);
    }
    counts(reply.copy_sets.iter_mut().map(|set| &mut set.partitions));
}

/// Leaves out what the operator never adds up.
fn totals(totals: &mut Totals) {
    amounts([
        &mut totals.keys,
        &mut totals.replica_keys,
        &mut totals.bytes,
        &mut totals.max_bytes,
        &mut totals.budget_bytes,
        &mut totals.protected_bytes,
        &mut totals.pinned_bytes,
        &mut totals.hits,
        &mut totals.misses,
        &mut totals.recent_hits,
        &mut totals.recent_misses,
        &mut totals.evictions,
        &mut totals.expirations,
        &mut totals.commands,
        &mut totals.connections,
        &mut totals.rejected_callers,
        &mut totals.compared_values,
        &mut totals.differing_values,
    ]);
}

fn counts<'a>(numbers: impl IntoIterator<Item = &'a mut u32>) {
    for number in numbers {
        *number = MAX_COUNT.min(*number);
    }
}

fn amounts<'a>(numbers: impl IntoIterator<Item = &'a mut u64>) {
    for number in numbers {
        *number = MAX_AMOUNT.min(*number);
    }
}

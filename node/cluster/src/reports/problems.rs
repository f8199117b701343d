//! Diagnoses problems that need a person's attention, each with its remedy.

use std::{collections::BTreeMap, ops::Add, time::Duration};

use mizuya_settings::{
    ReadFrom, Restore,
    memory::{MAX_COLLECTION_BYTES, is_near_collection_limit},
};
use mizuya_store::clock::{Clock, Millis};
use mizuya_wire::{Reason, admin::Problem};

use crate::{
    call::Shared,
    control::{Control, inventory::Loss, missing::MissingMembers, volume::Volume},
    membership::member::{Member, MemberName, MemberState},
    replica::MAX_QUEUE_WAIT,
    topology::{Assignment, Topology, memory_map::MemoryMap},
};

/// How long a copy may be silent before it is reported.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// How long a member may be down before it is reported.
const LOST_AFTER: Duration = Duration::from_mins(10);
/// How long the eviction of a protected entry, or for a stand-in, is reported.
const EVICTION_REPORTED_FOR: Duration = Duration::from_mins(10);

/// Describes the members that must reach each other for a quorum.
pub(crate) fn needed(topology: &Topology) -> String {
    match topology.members_needed() {
        0 if topology.all_vote() => format!("{} members", topology.quorum),
        0 => format!("{} voters", topology.quorum),
        members => format!("{members} members"),
    }
}

fn too_few_members(control: &Control, now: Millis) -> String {
    let needed = control.voter.committed().map_or_default(|topology| needed(topology));
    let (silent, left) = control.awaited(now);
    let silent: Vec<&str> = silent.into_iter().map(MemberName::as_str).collect();
    format!("no quorum: {needed} must be reachable, so reads and writes are refused; {}", quorum_remedy(&silent, left))
}

/// `seconds_left` is the time until the others continue without the `silent` members, if they can.
fn quorum_remedy(silent: &[&str], seconds_left: Option<u64>) -> String {
    match seconds_left {
        _ if silent.is_empty() => "the quorum should recover shortly".to_owned(),
        Some(seconds) => format!(
            "unless {} returns, the remaining members continue on their own in {seconds} s",
            silent.join(" or ")
        ),
        None => format!("start {} again, or repair the network between the nodes", silent.join(" or ")),
    }
}

/// Returns the problems that this member can diagnose locally.
pub(crate) fn of_this_member(shared: &Shared, control: &Control, now: Millis) -> Vec<Problem> {
    let name = shared.config.identity.name.as_str();
    let refused = |(subject, refusal): (&MemberName, &crate::protocol::message::Refusal)| Problem {
        // A newer member may refuse with a code that this build doesn't know.
        code: refusal.code.clone(),
        subject: subject.to_string(),
        message: refusal.message.clone(),
    };
    let mut problems: Vec<Problem> = control.handshakes.refusals().map(refused).collect();
    // A shorter lapse of the lease only delays commands.
    if control.reachability.without_lease.is_some_and(|since| now >= since + MAX_QUEUE_WAIT) {
        problems.push(Problem::new(Reason::TooFewMembers, name, too_few_members(control, now)));
    }
    if let Some((other, _)) = &control.cluster_merge.gave_way {
        let message =
            format!("{other} could not reach {name} and had started another cluster; writes to that cluster are lost");
        problems.push(Problem::new(Reason::ClustersMerged, other.as_str(), message));
    }
    problems.extend(of_the_volume(name, &control.volume));
    problems.extend(shared.task_resources.report.problems(name, now));
    for (prefix, drill) in shared.partitions.protection.stopped_drills() {
        let message = format!(
            "the drill for keys with the prefix '{prefix}' was stopped on this node: it exceeded this node's share \
             of the limit of {} misses per second; raise the limit, or remove the drill",
            drill.max_reads_per_second
        );
        problems.push(Problem::new(Reason::DrillStopped, name, message));
    }
    problems.extend(of_the_memory(name, shared, now));
    problems.extend(control.inventory.recent_loss(now).map(|loss| partitions_lost(loss, shared)));
    problems
}

/// The messages name no key, because they are shown to people who may not read the cache.
fn of_the_memory(name: &str, shared: &Shared, now: Millis) -> Vec<Problem> {
    let partitions = &shared.partitions;
    let mut problems = Vec::new();
    if partitions.eviction.last_protected_eviction.lock().is_some_and(|at| now < at + EVICTION_REPORTED_FOR) {
        let message = "a node has no unprotected entries left, so entries with eviction: last (under volatile-lru: \
                       without a TTL) are evicted; raise the memory limit or add nodes";
        problems.push(Problem::new(Reason::ProtectedEntriesEvicted, name, message));
    }
    if partitions.last_displacement().is_some_and(|at| now < at + EVICTION_REPORTED_FOR) {
        let message = "keys were evicted to make room for the copies of a node that is missing or was drained; to \
                       avoid that, add nodes or memory until the cache fits on one node fewer";
        problems.push(Problem::new(Reason::EvictedForCopies, name, message));
    }
    if partitions.is_pinned_memory_short() {
        let message = "entries with eviction: never are near their limit, at which their writes get OOM: 45 % of a \
                       node's maxMemory, or their rule's quota; consume or delete them, or add nodes, memory or quota";
        problems.push(Problem::new(Reason::PinnedMemoryFull, name, message));
    }
    if is_near_collection_limit(shared.heartbeat_report().totals.largest_collection_bytes, partitions.max_bytes()) {
        let limit = partitions.max_collection();
        let or_more_memory = if limit < MAX_COLLECTION_BYTES { ", or raise the memory limit" } else { "" };
        let message = format!(
            "a hash, set or list has reached 70 % of its limit of {} MiB, at which writes to it fail; trim or split \
             it{or_more_memory}. `kubectl mizuya doctor` names the key",
            limit >> 20
        );
        problems.push(Problem::new(Reason::CollectionNearLimit, name, message));
    }
    problems
}

fn list<'a>(names: impl IntoIterator<Item = &'a MemberName>) -> String {
    names.into_iter().map(MemberName::as_str).collect::<Vec<_>>().join(", ")
}

/// Rule U8, reported losses.
fn partitions_lost(loss: &Loss, shared: &Shared) -> Problem {
    let keys = if loss.keys > 0 { format!(", and about {} keys were lost", loss.keys) } else { String::new() };
    let cause = match (loss.restarted.is_empty(), loss.missing.is_empty()) {
        (false, true) => "restarted without a final snapshot",
        (false, false) => "restarted without a final snapshot, or did not return in time",
        (true, false) => "did not return in time",
        (true, true) => "were removed, or have lost their volumes",
    };
    let remedy = if loss.had_snapshot && shared.config.restore == Some(Restore::Strict) {
        "Snapshots from before a crash or a backup are served only with restore: lossy; the volumes keep them in the \
         folder unserved"
    } else {
        "To survive such a failure, raise replica_count (in a CacheCluster: replication.factor)"
    };
    let count = loss.partitions.len();
    let all = shared.config.partitions;
    let message =
        format!("{count} of {all} partitions started empty{keys}: the nodes with their last copies {cause}. {remedy}");
    Problem::new(Reason::PartitionsLost, list(loss.restarted.union(&loss.missing)), message)
}

/// Reports the missing members that partitions wait for (rule U3, last holders).
pub(crate) fn awaited_holders(topology: &Topology, missing: &MissingMembers) -> Vec<Problem> {
    // All members of a closed cluster are about to stop.
    let waiting: Vec<_> =
        topology.partitions.iter().filter(|each| !topology.closed && !topology.is_held(each)).collect();
    let report = |member: &Member| {
        let name = &member.name;
        let count =
            waiting.iter().filter(|each| topology.possible_sources(each).any(|holder| holder.id == member.id)).count();
        let seconds = missing.until_given_up(member).as_secs();
        let in_kubernetes =
            if missing.awaits_volume(member) { "lower storage.restoreTimeout" } else { "delete the pod" };
        let message = format!(
            "{count} partitions are unavailable, because no running node has their keys. Unless this node returns \
             within {seconds} s, they start empty. To give up earlier, {in_kubernetes}, or without Kubernetes run \
             `mizuya-node forget {name}`"
        );
        (count > 0).then(|| Problem::new(Reason::WaitingForLastCopy, name.as_str(), message))
    };
    topology.members.iter().filter(|member| !member.state.is_live()).filter_map(report).collect()
}

/// Reports the partitions that stay under-replicated so that no key is evicted (rule U1, spare copies).
pub(crate) fn copies_without_memory(
    topology: &Topology,
    memory: &MemoryMap,
    missing: &MissingMembers,
) -> Option<Problem> {
    let is_lacking = |each: &Assignment| each.lacks_memory && topology.is_under_replicated(each);
    let lacking = || topology.partitions.iter().enumerate().filter(|(_, each)| is_lacking(each));
    let mebibytes = lacking().map(|(partition, _)| memory.size(partition)).reduce(Add::add)?.bytes.div_ceil(1 << 20);
    let absent = || topology.data_members().filter(|member| !member.state.is_live());
    let evicted = match absent().map(|member| missing.until_repair(member).as_secs()).max() {
        Some(seconds @ 1..) if topology.live.write_quorum == 1 => {
            format!("keys, which is allowed in {seconds} s (repairAfter), except for protected ones")
        }
        Some(1..) if absent().any(Member::may_be_paused) => {
            "keys, which is allowed after 5 s if writes need the copy, except for protected ones".to_owned()
        }
        _ => "protected keys".to_owned(),
    };
    let message = format!(
        "{} partitions lack a copy, because rebuilding them would evict {evicted}. They need {mebibytes} MiB: bring \
         missing nodes back, or add nodes or memory",
        lacking().count()
    );
    Some(Problem::new(Reason::NoMemoryForCopies, list(absent().map(|member| &member.name)), message))
}

/// Reports a drain that waits so that no key is evicted (rule U1, spare copies).
pub(crate) fn drain_without_memory(topology: &Topology, memory: &MemoryMap) -> Option<Problem> {
    let lacking = topology.partitions.iter().enumerate().filter(|(_, each)| each.lacks_memory);
    let held = lacking
        .filter_map(|(number, each)| Some((memory.size(number).bytes, number, topology.departing_holder(each)?)));
    let (bytes, partition, holder) = held.max()?;
    let name = &topology.member(holder)?.name;
    let last_resort = if memory.size(partition).pinned_bytes > 0 {
        "add memory. Keys with eviction: never are not evicted, even with changes.allowEviction"
    } else {
        "set changes.allowEviction"
    };
    let message = format!(
        "{name} can't be drained: partition {partition} has {} MiB, and would evict keys on any other node. \
         Bring missing nodes back, keep this node, or {last_resort}",
        bytes.div_ceil(1 << 20)
    );
    Some(Problem::new(Reason::NoMemoryForCopies, name.to_string(), message))
}

/// Reports that `read_from: nearest` has no effect (rule H1, read leases). A single member has no replicas anyway.
pub(crate) fn no_replica_reads(topology: &Topology) -> Option<Problem> {
    let is_wanted = topology.live.read_from == ReadFrom::Nearest && topology.size() > 1;
    let message = "only primaries answer reads, because replicas need a member quorum that is a majority; set \
                   memberCountQuorum to auto, with three members or an arbiter, or set readFrom to primary";
    (is_wanted && !topology.has_exclusive_leases()).then(|| Problem::new(Reason::NoReplicaReads, "", message))
}

fn of_the_volume(name: &str, volume: &Volume) -> Vec<Problem> {
    let mut problems = Vec::new();
    let unwritten = match (&volume.failed, &volume.snapshot_failed) {
        (Some(why), _) => Some(format!("the volume can't be written, so this node runs without persistence: {why}")),
        (None, Some(why)) => Some(format!("no new snapshot can be written to the volume: {why}")),
        (None, None) => None,
    };
    if let Some(what) = unwritten {
        let fix = "free up space on the volume, or make it writable; the node retries automatically";
        problems.push(Problem::new(Reason::VolumeFailed, name, format!("{what}; {fix}")));
    }
    if let Some(what) = &volume.unreadable {
        let message = format!(
            "{what}; this node started without the file, and has only the keys that other nodes still had. If keys are \
             missing, restore a backup of the volumes"
        );
        problems.push(Problem::new(Reason::VolumeUnreadable, name, message));
    }
    problems
}

/// Reports members that have been down for a long time and still count for the quorum: a person must decide whether
/// they will return. `last_heard` returns when a member was last heard from.
pub(crate) fn lost_members(
    topology: &Topology,
    last_heard: impl Fn(&MemberName) -> Millis,
    now: Millis,
) -> Vec<Problem> {
    let is_lost = |member: &&Member| member.state == MemberState::Down && last_heard(&member.name) + LOST_AFTER <= now;
    let report = |member: &Member| {
        let name = &member.name;
        let minutes = LOST_AFTER.as_secs() / 60;
        let message = format!(
            "{name} has been down for more than {minutes} minutes and still counts as a member. If it will not return, \
             run `mizuya-node forget {name}` on another node. In Kubernetes, no action is needed: the node rejoins \
             when its pod is back"
        );
        Problem::new(Reason::MemberLost, name.as_str(), message)
    };
    topology.members.iter().filter(is_lost).map(report).collect()
}

/// Reports configured peers whose port is not their peer port. They are still reached as long as other members know
/// them, but a cluster with such settings would never start.
pub(crate) fn misdirected_peers(shared: &Shared, control: &Control) -> Vec<Problem> {
    let mut known: BTreeMap<MemberName, (u16, u16)> = BTreeMap::new();
    let hellos = control.handshakes.hellos().iter();
    known.extend(hellos.map(|(name, received)| (name.clone(), (received.hello.client_port, received.hello.peer_port))));
    if let Some(topology) = &shared.view.routing().topology {
        let members = topology.members.iter();
        known.extend(members.map(|member| (member.name.clone(), (member.client_port, member.peer_port))));
    }
    let judge = |(host, port): &(String, u16)| {
        let (client, peer) = *known.get(&MemberName::from(host.as_str()))?;
        let (code, what) = match *port {
            port if port == peer => return None,
            port if port == client => (Reason::PeerPortIsClientPort, format!("the client port {port}")),
            port => (Reason::PeerPortDiffers, format!("port {port}")),
        };
        let message = format!(
            "peers: '{host}:{port}' names {what}; peers are reached on {peer} (client port + 2), write '{host}:{peer}'"
        );
        Some(Problem::new(code, format!("{host}:{port}"), message))
    };
    shared.config.peers.iter().filter_map(judge).collect()
}

/// Reports unresponsive members whose replicas of this member's partitions don't get in sync. Excludes replicas that
/// are only queued behind other builds on their member.
pub(crate) fn stalled_copies(shared: &Shared, clock: Clock) -> Vec<Problem> {
    let mut stalled: BTreeMap<MemberName, usize> = BTreeMap::new();
    for copy in shared.partitions.iter() {
        for name in copy.stalled(STALLED_AFTER, clock.now) {
            *stalled.entry(name.clone()).or_default() += 1;
        }
    }
    let builds = |name: &MemberName| {
        let last_answer = shared.outboxes.outbox(name).pace(|pace| pace.last_answer());
        last_answer.is_some_and(|at| clock.now < at + STALLED_AFTER)
    };
    stalled.retain(|name, _| !builds(name));
    let report = |(name, count): (MemberName, usize)| {
        let why = if shared.outboxes.outbox(&name).is_open() {
            "the node is connected, but acknowledges nothing; check its log".to_owned()
        } else {
            let identity = &shared.config.identity;
            format!(
                "{} has no connection to that node; allow {}/tcp in both directions",
                identity.name, identity.peer_port
            )
        };
        let seconds = STALLED_AFTER.as_secs();
        let message = format!("the replicas of {count} partitions on {name} have not responded for {seconds} s: {why}");
        Problem::new(Reason::CopiesStalled, name.as_str(), message)
    };
    stalled.into_iter().map(report).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::member::Past;
    use crate::{
        membership::member::{Generation, MemberId, ProtocolRange},
        topology::{Ballot, ClusterId, LiveSettings},
    };

    #[test]
    fn a_remedy_never_has_an_empty_name() {
        assert!(quorum_remedy(&["a", "b"], Some(9)).starts_with("unless a or b returns"));
        assert_eq!([quorum_remedy(&[], Some(9)), quorum_remedy(&[], None)], ["the quorum should recover shortly"; 2]);
    }

    fn topology(members: &[(&str, MemberState)]) -> Topology {
        let member = |(number, (name, state)): (usize, &(&str, MemberState))| Member {
            id: MemberId(number as u32),
            name: MemberName::from(*name),
            generation: Generation(1),
            state: *state,
            has_vote: true,
            client_port: 3320,
            peer_port: 3322,
            zone: String::new(),
            machine: String::new(),
            is_arbiter: false,
            has_volume: false,
            past: Past::default(),
            protocols: ProtocolRange::SUPPORTED,
        };
        Topology {
            cluster: ClusterId(1),
            ballot: Ballot::default(),
            hash_seed: 0,
            live: LiveSettings::default(),
            quorum: 2,
            next_member: 9,
            members: members.iter().enumerate().map(member).collect(),
            partitions: Vec::new(),
            closed: false,
            queued_builds: 0,
        }
    }

    #[test]
    fn a_member_that_is_down_for_ten_minutes_is_named_with_the_command_that_removes_it() {
        let topology = topology(&[
            ("a", MemberState::Active),
            ("b", MemberState::Down),
            ("c", MemberState::Away),
            ("d", MemberState::Down),
        ]);
        let heard = |name: &MemberName| if name.as_str() == "d" { Millis(60_000) } else { Millis(0) };
        let lost = |minutes: u64| lost_members(&topology, heard, Millis(minutes * 60_000));
        assert_eq!(lost(9), []);
        let [problem] = &lost(10)[..] else { panic!("{:?}", lost(10)) };
        assert_eq!((problem.code.as_str(), problem.subject.as_str()), ("MemberLost", "b"));
        assert!(problem.message.contains("`mizuya-node forget b`"), "{}", problem.message);
        assert_eq!(lost(11).len(), 2);
    }
}

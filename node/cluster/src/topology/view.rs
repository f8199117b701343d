//! What every command reads without a lock: the committed topology, and this member's lease.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::{ArcSwap, Guard};
use mizuya_store::{clock::Millis, partition::Partition};

use super::{Assignment, SyncState, Topology};
use crate::membership::member::{MemberId, MemberName, MemberState};

/// The committed topology and this member's ID in it.
#[derive(Clone, Debug, Default)]
pub struct Routing {
    /// `None` before this node joins a cluster.
    pub topology: Option<Arc<Topology>>,
    /// `None` while the topology doesn't name this generation as a running member.
    pub me: Option<MemberId>,
    /// The topology's counter; 0 without one.
    pub epoch: u64,
    /// The `epoch` at which this member was last declared down or rejoined; 0 if that never happened.
    pub rejoined_at: u64,
    /// When this member learned of that topology, unless it has left in order.
    rejoined_when: Option<Millis>,
    /// Caches [`Topology::reads_from_replicas`].
    pub reads_from_replicas: bool,
    /// This member builds a copy.
    pub is_receiving_copies: bool,
    /// This member has a copy that it could drop.
    pub(crate) has_stand_ins: bool,
    /// By partition. Each command needs its role or its primary, and the topology's assignments rarely stay in the
    /// CPU's cache.
    roles: Box<[LocalRole]>,
    pub(crate) primaries: Box<[Option<MemberId>]>,
}

/// Whether a node was declared down while its input waited (rule C10, late writes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It was not, or it has not joined yet.
    Member,
    /// It has no lease, and so can't tell.
    Unknown,
    WasDown,
}

/// This member's role for a partition. Commands for a partition without a role are forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LocalRole {
    Primary,
    ReadableReplica,
    None,
}

impl Routing {
    pub(crate) fn new(topology: Arc<Topology>, me: Option<MemberId>) -> Self {
        let reads_from_replicas = topology.reads_from_replicas();
        let role = |assignment: &Assignment| {
            if assignment.primary() == me {
                LocalRole::Primary
            } else if reads_from_replicas && assignment.in_sync().any(|member| Some(member) == me) {
                LocalRole::ReadableReplica
            } else {
                LocalRole::None
            }
        };
        let roles = topology.partitions.iter().map(role).collect();
        let own = || {
            topology
                .partitions
                .iter()
                .filter_map(|it| Some((it, it.copies.iter().find(|copy| Some(copy.member) == me)?)))
        };
        Self {
            me,
            is_receiving_copies: own().any(|(_, copy)| copy.sync_state == SyncState::Building),
            has_stand_ins: own().any(|(assignment, copy)| topology.is_expendable(assignment, copy)),
            epoch: topology.ballot.counter,
            reads_from_replicas,
            roles,
            primaries: topology.partitions.iter().map(Assignment::primary).collect(),
            topology: Some(topology),
            ..Self::default()
        }
    }

    /// Whether this member is down, or has been since `time`.
    pub(crate) fn was_down_since(&self, time: Millis) -> bool {
        self.rejoined_when.is_some_and(|when| self.me.is_none() || when > time)
    }

    #[inline]
    pub(crate) fn is_primary_of(&self, partition: Partition) -> bool {
        self.roles.get(partition.index()) == Some(&LocalRole::Primary)
    }

    /// Whether this member has an in-sync replica of the partition, and replicas answer reads.
    #[inline]
    pub(crate) fn has_readable_replica(&self, partition: Partition) -> bool {
        self.roles.get(partition.index()) == Some(&LocalRole::ReadableReplica)
    }

    /// Returns the name of a partition's primary, or `None` if it has none or there is no topology yet.
    pub fn primary(&self, partition: Partition) -> Option<&MemberName> {
        let topology = self.topology.as_ref()?;
        Some(&topology.member(topology.assignment(partition).primary()?)?.name)
    }
}

/// The committed topology and the expiry of this member's lease. `Control` writes them, and commands read them without
/// a lock.
#[derive(Default)]
pub(crate) struct View {
    routing: ArcSwap<Routing>,
    /// When the lease expires, in [`Millis`]. 0 if there is no lease.
    lease_until: AtomicU64,
    /// When the read lease expires, in [`Millis`]. 0 if there is no read lease.
    read_lease_until: AtomicU64,
}

impl View {
    pub(crate) fn routing(&self) -> Guard<Arc<Routing>> {
        self.routing.load()
    }

    pub(crate) fn publish(&self, topology: &Arc<Topology>, me: Option<MemberId>, now: Millis) {
        let is_newer = |known: &Arc<Topology>| known.cluster == topology.cluster && known.ballot > topology.ballot;
        assert!(
            !self.routing().topology.as_ref().is_some_and(is_newer) || cfg!(mutants),
            "rule T1: topology {:?} replaces a higher one",
            topology.ballot
        );
        let epoch = topology.ballot.counter;
        let before = self.routing();
        let has_new_id = before.topology.is_some() && before.me != me;
        let rejoined_at = if has_new_id { epoch } else { before.rejoined_at };
        let state_in = |topology: &Topology| Some(topology.member(before.me?)?.state);
        let has_left = matches!(before.topology.as_deref().and_then(state_in), Some(MemberState::Leaving(_)))
            && state_in(topology) != Some(MemberState::Down);
        let rejoined_when = if has_new_id && !has_left { Some(now) } else { before.rejoined_when };
        self.routing.store(Arc::new(Routing { rejoined_at, rejoined_when, ..Routing::new(topology.clone(), me) }));
    }

    pub(crate) fn standing(&self, since: Millis, now: Millis) -> Standing {
        // In this order: a lease after a rejoin comes with the new routing.
        let has_lease = self.has_lease(now);
        let routing = self.routing();
        if routing.was_down_since(since) {
            Standing::WasDown
        } else if has_lease || routing.me.is_none() {
            Standing::Member
        } else {
            Standing::Unknown
        }
    }

    /// Whether this member may answer commands (rule W7, leases).
    pub(crate) fn has_lease(&self, now: Millis) -> bool {
        now.0 < self.lease_until.load(Ordering::Acquire)
    }

    pub(crate) fn lease_until(&self) -> Millis {
        Millis(self.lease_until.load(Ordering::Acquire))
    }

    /// Sets the lease's expiry. `None` ends the lease immediately.
    pub(crate) fn set_lease(&self, until: Option<Millis>) {
        self.lease_until.store(until.map_or(0, |until| until.0), Ordering::Release);
    }

    /// Whether no topology can have been committed after the one that gave the partitions their roles (rule H1, read
    /// leases). Call it under the partition's lock.
    #[inline]
    pub(crate) fn has_read_lease(&self, now: Millis) -> bool {
        now.0 < self.read_lease_until.load(Ordering::Acquire)
    }

    /// As [`View::set_lease`], for the read lease.
    pub(crate) fn set_read_lease(&self, until: Option<Millis>) {
        self.read_lease_until.store(until.map_or(0, |until| until.0), Ordering::Release);
    }
}

//! One member's copy of one partition (rules W1 to W6, writes and replication; rule Q1, confirmed reads).
//!
//! The primary gives every change the next version and keeps it in a short log. Copies receive the changes in that
//! order:
//!
//! ```text
//! primary   log: 41 42 43 44 45     last = 45, acknowledged = 43
//! copy b    confirmed 45            in sync: every write waits for it
//! copy c    confirmed 43            in sync: so 44 and 45 are not acknowledged yet
//! copy d    building, at position 7/16 of the hash order: gets entries in chunks, interleaved with live changes
//! ```
//!
//! | file | what it does |
//! |---|---|
//! | [`copy_state`] | the states of a copy: building, eligible, in sync |
//! | [`primary`], [`copy_progress`] | the primary's state: waiting requests, and each replica's progress |
//! | [`acknowledge`] | executes changes on the primary, and decides when a write or read is answered |
//! | [`log`], [`send_queue`], [`outgoing`] | the encoded changes, the partitions that have some, and their messages |
//! | [`stream`] | the primary's side of replication: sends changes, and handles confirmations |
//! | [`following`] | the replica's side: applies changes, chunks and digests |
//! | [`readers`], [`hits`] | which replicas may answer reads, which entries they may return, and their reports |
//! | [`role_change`] | a topology makes this member primary, copy or neither |
//! | [`observe`], [`key_events`] | changes become events |
//! | [`undo`] | rolls back a script's changes |
//! | [`locks`] | locks and private copies of isolated commands |
//! | [`snapshot_cursor`], [`loaded`] | entries on their way into a snapshot, and from one until they get a role |

mod acknowledge;
mod copy_progress;
mod copy_state;
pub(crate) mod errors;
mod following;
mod hits;
mod key_events;
mod loaded;
pub(crate) mod locks;
mod log;
mod observe;
mod outgoing;
mod primary;
pub(crate) mod readers;
mod role_change;
pub(crate) mod send_queue;
mod snapshot_cursor;
mod stream;
#[cfg(test)]
mod tests;
mod undo;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
pub use mizuya_store::entries::Victims;
use mizuya_store::{
    clock::Millis,
    commands::{CommandOutcome, request::KeySet},
    entries::Store,
    partition::Partition,
    resp::Reply,
    version::{PartitionEpoch, Version},
};

pub use self::{
    acknowledge::ServingState,
    following::AppendOutcome,
    loaded::{Loaded, PartitionSnapshot},
    outgoing::Outgoing,
    role_change::RoleChange,
    snapshot_cursor::SnapshotCursor,
    stream::{CopyReports, FrameLimit, Unsent},
};
pub use self::{
    errors::{given_up, not_a_member, not_begun, outcome_unknown},
    primary::ServeFrom,
};
use self::{following::Following, locks::Locks, log::Log, observe::PartitionEvents, primary::Primary, undo::Undo};
use crate::{events::Events, protocol::origin::Origin};

/// Maximum bytes of unconfirmed changes in a partition's log. Beyond that, writes wait.
pub const MAX_LOG_BYTES: usize = 8 << 20;
/// How long a new primary waits for the last changes of the former one (rule T2, commits).
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for a primary that is starting or unreachable, because a delay costs a client less than an
/// error. Longer than [`HANDOVER_TIMEOUT`], because a handover takes longer on a machine without idle cores.
pub const MAX_QUEUE_WAIT: Duration = Duration::from_secs(2);
/// How long a write waits for its copies before it is answered with `OUTCOMEUNKNOWN`.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long writes are refused before keys are evicted for the copies of a silent member, which may only be paused.
pub(crate) const PAUSE_TOLERATED: Duration = Duration::from_secs(5);
/// How long writes wait for the build of a copy that the write quorum needs to begin, and then for it to end.
pub const MAX_WAIT_FOR_NEW_COPY: Duration = Duration::from_secs(1);
/// A replica that has not confirmed within this time is probed for its position.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_millis(200);
/// No backlog excuses a replica's silence for longer than this (rule W2, acknowledged writes).
const LONGEST_BACKLOG: Duration = Duration::from_mins(1);
/// How long, at most, a primary that hands over waits for its last writes to be confirmed (rule T2, commits). Writes
/// that are unconfirmed then fail, so the wait takes all of [`MAX_QUEUE_WAIT`] that the commit doesn't need.
pub const FREEZE: Duration = MAX_QUEUE_WAIT.saturating_sub(Duration::from_millis(500));
/// A chunk that is not confirmed within this time is sent again.
pub const CHUNK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which an in-sync replica is sent a digest to compare.
pub const COMPARE_EVERY: Duration = Duration::from_secs(30);
/// Bytes of entries in a range that is compared, and sent as a whole if it differs.
pub const RANGE_BYTES: usize = 16 << 10;
/// Maximum number of ranges that one message compares.
pub const RANGES: usize = 64;

/// A reply that can be sent now.
pub type ReadyReply = (Origin, Reply);

/// This member's copy of one partition, as its primary, as a replica, or without a role.
pub struct PartitionCopy {
    partition: Partition,
    pub store: Store,
    /// Version of the last change in `store`.
    last: Version,
    /// The sequence of the last change by which this primary has removed entries.
    last_removal: u64,
    log: Log,
    /// Messages of lower epochs are refused.
    min_epoch: PartitionEpoch,
    role: Role,
    /// The counter of the topology that gave this copy its role.
    pub(crate) topology: u64,
    /// The undo log of the running script.
    undo: Option<Undo>,
    /// Set while the entries wait for a topology to give them a role.
    loaded: Option<Loaded>,
    /// The bytes of an incomplete collection that are charged to the member's account.
    incoming_bytes: u64,
    /// The confirmations that this copy has sent, in all of its roles.
    confirmations: u64,
    /// The last tick's visit has let the partition rest, so no replica was waited for since.
    pub(crate) has_rested: bool,
    /// Entries that were sent to build copies, and their size.
    pub moved_keys: u64,
    pub moved_bytes: u64,
    pub counts: CommandCounts,
    pub(crate) events: PartitionEvents,
}

/// Counts executed commands under the partition's lock. A counter that all threads share would cost more than the
/// command itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandCounts {
    pub commands: u64,
    /// Keys that were read and found.
    pub hits: u64,
    /// Keys that were read and not found.
    pub misses: u64,
    /// The part of `hits` that a replica has answered.
    pub replica_hits: u64,
}

impl CommandCounts {
    pub fn count(&mut self, outcome: &CommandOutcome<'_>) {
        self.commands += 1;
        self.hits += u64::from(outcome.hits);
        self.misses += u64::from(outcome.misses);
    }

    /// Counts a command that read one key.
    pub fn count_read(&mut self, hit: bool) {
        self.commands += 1;
        self.hits += u64::from(hit);
        self.misses += u64::from(!hit);
    }
}

enum Role {
    None,
    Follower(Following),
    Primary(Box<Primary>),
}

impl PartitionCopy {
    /// Creates an empty copy without a role.
    pub fn new(partition: Partition, seed: u64) -> Self {
        Self {
            partition,
            store: Store::new(seed),
            last: Version::default(),
            last_removal: 0,
            log: Log::default(),
            min_epoch: PartitionEpoch::default(),
            role: Role::None,
            topology: 0,
            undo: None,
            incoming_bytes: 0,
            loaded: None,
            confirmations: 0,
            has_rested: false,
            moved_keys: 0,
            moved_bytes: 0,
            counts: CommandCounts::default(),
            events: PartitionEvents::default(),
        }
    }

    /// Connects the partition to the interests of the cluster.
    pub(crate) fn with_events(self, events: Arc<Events>, default_map: Bytes) -> Self {
        Self { events: PartitionEvents::new(events, default_map), ..self }
    }

    pub fn partition(&self) -> Partition {
        self.partition
    }

    /// The last change that this copy has.
    pub fn last(&self) -> Version {
        self.last
    }

    /// Whether this member is the primary, serving or about to.
    pub fn is_primary(&self) -> bool {
        matches!(self.role, Role::Primary(_))
    }

    /// Whether any write or quorum read is waiting for confirmations from replicas.
    pub fn is_waiting(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if !primary.writes.is_empty() || !primary.reads.is_empty())
    }

    /// Whether a tick has nothing to do until the next change, other than to remove dead entries and to compare copies.
    pub(crate) fn is_settled(&self) -> bool {
        let is_role_settled = match &self.role {
            Role::None => true,
            Role::Follower(following) => following.hits.is_empty(),
            Role::Primary(primary) => primary.is_settled(self.last.sequence),
        };
        is_role_settled && self.log.len() == 0 && self.events.len() == 0
    }

    /// Whether any key may be locked. If not, a command can skip [`PartitionCopy::is_locked`].
    #[inline]
    pub(crate) fn has_locks(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if !primary.locks.is_empty())
    }

    /// Whether an isolated command holds a lock that conflicts with these keys.
    pub(crate) fn is_locked(&self, keys: &KeySet) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.locks.conflict_with(keys))
    }

    /// Returns `None` if this member is not the primary.
    pub(crate) fn primary_epoch(&self) -> Option<PartitionEpoch> {
        if let Role::Primary(primary) = &self.role { Some(primary.epoch) } else { None }
    }

    pub(crate) fn locks_mut(&mut self) -> Option<&mut Locks> {
        if let Role::Primary(primary) = &mut self.role { Some(&mut primary.locks) } else { None }
    }

    /// Bytes of the changes that are kept for copies.
    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Frees the log's unused capacity.
    pub fn shrink_log(&mut self) {
        self.log.shrink();
    }

    /// Returns the number of requests that wait for replicas, and of changes that are kept for them.
    pub fn backlog(&self) -> (usize, usize) {
        match &self.role {
            Role::Primary(primary) => (primary.writes.len() + primary.reads.len(), self.log.len()),
            _ => (0, 0),
        }
    }

    /// Asserts what must hold whenever the entries, the log or the role have changed.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        let at = (self.partition, self.last);
        let logged = self.log.last();
        debug_assert!(logged == self.last, "rule W3: the log of {at:?} ends at {logged:?}");
        self.log.check_invariants();
        let has_role = !matches!(self.role, Role::None);
        debug_assert!(!has_role || self.loaded.is_none(), "rule U2: {at:?} has a role, and counts as a snapshot");
        if let Role::Primary(primary) = &self.role {
            primary.check_invariants(self.log.base().sequence..=self.last.sequence, self.topology);
        }
    }

    /// Asserts that this copy may make a change of its own.
    fn check_may_change(&self) {
        let at = (self.partition, self.last);
        debug_assert!(self.is_primary(), "rule W4: {at:?} makes a change, and is not the primary");
        let Role::Primary(primary) = &self.role else { return };
        debug_assert!(primary.frozen_since.is_none(), "rule T2: {at:?} changes while it is handed over");
        debug_assert!(primary.serve_from == ServeFrom::Now, "rule T2: {at:?} changes before {:?}", primary.serve_from);
        debug_assert!(primary.epoch >= self.last.epoch, "rule W1: {at:?} is followed by {:?}", primary.epoch);
    }

    /// Whether this member is primary or follower in this epoch.
    fn knows(&self, epoch: PartitionEpoch) -> bool {
        match &self.role {
            Role::None => false,
            Role::Follower(following) => following.epoch == epoch,
            Role::Primary(primary) => primary.epoch == epoch,
        }
    }

    /// Removes all entries, and restarts the log at `version`.
    fn start_from(&mut self, version: Version) {
        self.store.clear_all();
        self.restart_log(version);
    }

    fn restart_log(&mut self, version: Version) {
        self.last = version;
        self.log.restart(version);
    }

    /// Makes the changes after `sequence` atomic: a promoted replica has all of them or none. A range that is too long
    /// for one message arrives in parts, so replicas answer no reads until they have it all (rule H7, locks).
    pub fn mark_atomic_since(&mut self, sequence: u64, now: Millis) {
        if !self.log.mark_atomic_since(sequence) && !mutant!("replica_reads_a_part_of_a_transaction") {
            self.suspend_readers(now);
        }
    }
}

//! Errors of requests that waited for copies, for a primary or for memory.

use mizuya_store::{
    partition::Partition,
    resp::{Obstacle, Reply},
};

/// The command may have been executed. No client library retries on this prefix (rule F1, repeated commands).
pub fn outcome_unknown(partition: Partition) -> Reply {
    Reply::outcome_unknown(format!(
        "the command may or may not have been executed: partition {} lost its primary or replicas; read \
         before you retry",
        partition.0
    ))
}

/// The command was certainly not executed.
pub fn not_begun(partition: Partition) -> Reply {
    unavailable(format!("partition {} has no available primary; try again", partition.0))
}

pub(crate) fn overloaded() -> Reply {
    Reply::not_executed(Obstacle::Overloaded, "too many pending requests; try again later")
}

/// The command was certainly not executed (rule M6, slow lane).
pub(crate) fn too_busy() -> Reply {
    Reply::not_executed(Obstacle::Overloaded, "the command waited too long behind other slow commands; try again later")
}

/// The command was certainly not executed (rule C10, late writes).
pub fn given_up() -> Reply {
    unavailable("the command was delayed, and its client has closed the connection".to_owned())
}

/// The command was certainly not executed (rule U3, last holders).
pub(crate) fn awaits_holder(partition: Partition) -> Reply {
    unavailable(format!("partition {} waits for the node that has its keys; try again later", partition.0))
}

/// The command was certainly not executed.
pub(crate) fn copies_behind(partition: Partition) -> Reply {
    Reply::not_executed(
        Obstacle::Overloaded,
        format!("replicas of partition {} are too far behind; try again later", partition.0),
    )
}

/// A read has waited in vain for a replica to confirm its value (rule H3, dirty reads).
pub(super) fn unconfirmed_value(partition: Partition) -> Reply {
    unavailable(format!("a replica of partition {} does not answer; try again", partition.0))
}

pub(super) fn read_quorum_missed(partition: Partition, quorum: usize) -> Reply {
    Reply::not_executed(
        Obstacle::ReadQuorum,
        format!("partition {} has fewer than {quorum} copies in sync; try again", partition.0),
    )
}

/// The command was certainly not executed.
pub(crate) fn still_locked(partition: Partition) -> Reply {
    unavailable(format!("keys in partition {} are locked by other commands; try again", partition.0))
}

/// The command was certainly not executed.
pub(crate) fn stream_broke(partition: Partition) -> Reply {
    unavailable(format!("lost the connection to the primary of partition {}; try again", partition.0))
}

/// The error of a node that no committed topology names.
pub fn not_a_member() -> Reply {
    Reply::not_executed(Obstacle::Loading, "the node is not a member of a cluster yet; see /readyz for the reason")
}

pub(crate) fn growing_too_fast() -> Reply {
    Reply::not_executed(
        Obstacle::Overloaded,
        "values are written or copied faster than memory is freed; try again later",
    )
}

fn unavailable(reason: String) -> Reply {
    Reply::not_executed(Obstacle::Unavailable, reason)
}

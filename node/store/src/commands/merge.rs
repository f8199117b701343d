//! One reply from the replies of several partitions.
//!
//! `MGET a b c` with `a` and `c` in partition 7 and `b` in partition 9 becomes `MGET a c` and `MGET b`. The replies
//! `[1, 3]` and `[2]` become `[1, 2, 3]`: [`ReplyMerge::InOrder`] holds the original positions of each part's keys,
//! here `[0, 2]` and `[1]`. Redis Cluster leaves this to clients and documents it as the command tip `response_policy`.

use crate::resp::Reply;

/// How a command's partial replies are combined, as the command table lists it.
#[derive(Clone, Copy, Debug)]
pub(super) enum ResponsePolicy {
    /// `EXISTS`, `DBSIZE`: numbers are added up.
    Sum,
    /// `DEL`: numbers of changed keys are added up.
    SumOfChanges,
    /// `MSET`, `FLUSHALL`: `OK` if all partitions replied `OK`.
    AllOk,
    /// `MGET`: one item for each key, in the order of the request.
    InOrder,
    /// `RANDOMKEY`: each partition draws a number, and the lowest wins.
    Lowest,
}

impl ResponsePolicy {
    /// The policy for one request; `positions` are those of [`ReplyMerge::InOrder`].
    pub(super) fn merge(self, positions: Vec<Vec<usize>>) -> ReplyMerge {
        match self {
            Self::Sum => ReplyMerge::Sum,
            Self::SumOfChanges => ReplyMerge::SumOfChanges,
            Self::AllOk => ReplyMerge::AllOk,
            Self::Lowest => ReplyMerge::Lowest,
            Self::InOrder => ReplyMerge::InOrder(positions),
        }
    }
}

/// Combines the replies to the parts of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyMerge {
    /// Adds up integers.
    Sum,
    /// Adds up the integers of parts that write.
    SumOfChanges,
    /// `OK` if no part failed.
    AllOk,
    /// Each part is a pair of a number and a value. Selects the value with the lowest number, or nil if all parts are
    /// nil.
    Lowest,
    /// Restores the request's order of items. Holds, for each part, the positions of its items in the merged list.
    InOrder(Vec<Vec<usize>>),
    /// As [`ReplyMerge::InOrder`], for the next items of a list that the client is reading already.
    NextItems(Vec<Vec<usize>>),
}

impl ReplyMerge {
    /// Positions of each part's items, if the reply is a list.
    pub fn positions(&self) -> Option<&[Vec<usize>]> {
        match self {
            Self::InOrder(positions) | Self::NextItems(positions) => Some(positions),
            Self::Sum | Self::SumOfChanges | Self::AllOk | Self::Lowest => None,
        }
    }

    /// Merges replies, which are in the order of the request's parts. If a part failed, the first error is the reply,
    /// or `OUTCOMEUNKNOWN` if other parts may have written (rule C3, several keys).
    pub fn merge(self, parts: Vec<Reply>) -> Reply {
        if let Some(error) = parts.iter().find(|part| part.is_error()) {
            let may_have_written = |part: &Reply| !part.promises_no_effect();
            let is_partial = matches!(self, Self::SumOfChanges | Self::AllOk) && parts.iter().any(may_have_written);
            return if is_partial && !mutant!("split_write_says_not_executed") {
                error.clone().after_writes()
            } else {
                error.clone()
            };
        }
        match self {
            Self::Sum | Self::SumOfChanges => {
                parts.iter().try_fold(0_i64, add).map_or_else(|| unexpected(&parts), Reply::Integer)
            }
            Self::AllOk => Reply::OK,
            Self::Lowest => lowest(&parts),
            Self::InOrder(positions) => in_order(&positions, parts).map_or_else(|error| error, Reply::Array),
            Self::NextItems(positions) => in_order(&positions, parts).map_or_else(|error| error, Reply::NextItems),
        }
    }
}

fn add(sum: i64, part: &Reply) -> Option<i64> {
    if let Reply::Integer(n) = part { sum.checked_add(*n) } else { None }
}

fn lowest(parts: &[Reply]) -> Reply {
    let pairs = parts.iter().filter_map(|part| {
        let Reply::Array(items) = part else { return None };
        if let [Reply::Double(number), value] = &items[..] { Some((number, value)) } else { None }
    });
    pairs.min_by(|one, other| one.0.total_cmp(other.0)).map_or(Reply::Nil, |(_, value)| value.clone())
}

fn in_order(positions: &[Vec<usize>], parts: Vec<Reply>) -> Result<Vec<Reply>, Reply> {
    let mut merged = vec![Reply::Nil; positions.iter().map(Vec::len).sum()];
    for (positions, part) in positions.iter().zip(parts) {
        let Reply::Array(items) = part else { return Err(unexpected(&[part])) };
        for (position, item) in positions.iter().zip(items) {
            if let Some(slot) = merged.get_mut(*position) {
                *slot = item;
            }
        }
    }
    Ok(merged)
}

fn unexpected(parts: &[Reply]) -> Reply {
    Reply::error(format!("ERR unexpected reply types from {} partitions", parts.len()))
}

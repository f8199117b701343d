//! One reply from the replies of several partitions.
//!
//! `MGET a b c` with `a` and `c` in partition 7 and `b` in partition 9 becomes `MGET a c` and `MGET b`. The replies
//! `[1, 3]` and `[2]` become `[1, 2, 3]`: [`ReplyMerge::order`] names the part of each item, here `[0, 1, 0]`. Redis
//! Cluster leaves this to clients and documents it as the command tip `response_policy`.

use crate::resp::Reply;

/// How a command's partial replies are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponsePolicy {
    /// The command has one part, whose reply is the whole reply.
    Whole,
    /// `EXISTS`, `DBSIZE`: numbers are added up.
    Sum,
    /// `DEL`: numbers of changed keys are added up.
    SumOfChanges,
    /// `MSET`, `FLUSHALL`: `OK` if all partitions replied `OK`.
    AllOk,
    /// `RANDOMKEY`: each part is a drawn number and a value, or nil. The lowest number wins.
    Lowest,
    /// `MGET`: one item for each key, in the order of the request. Most parts have one key, and may be its value
    /// without a list around it.
    InOrder,
    /// As [`ResponsePolicy::InOrder`], for the next items of a list that the client is reading already.
    NextItems,
}

/// Combines the replies to the parts of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyMerge {
    pub policy: ResponsePolicy,
    /// If the reply is a list, the index of the part that has each item. Otherwise empty.
    pub order: Vec<usize>,
}

impl From<ResponsePolicy> for ReplyMerge {
    fn from(policy: ResponsePolicy) -> Self {
        Self { policy, order: Vec::new() }
    }
}

impl ReplyMerge {
    /// Merges replies, which are in the order of the request's parts. If a part failed, the first error is the reply,
    /// or `OUTCOMEUNKNOWN` if other parts may have written (rule C3, several keys).
    pub fn merge(self, mut parts: Vec<Reply>) -> Reply {
        use ResponsePolicy::{AllOk, InOrder, Lowest, NextItems, Sum, SumOfChanges, Whole};
        if let Some(error) = parts.iter().find(|part| part.is_error()).cloned() {
            let may_have_written = |part: &Reply| !part.promises_no_effect();
            let is_partial = matches!(self.policy, SumOfChanges | AllOk) && parts.iter().any(may_have_written);
            return if is_partial && !mutant!("split_write_says_not_executed") { error.after_writes() } else { error };
        }
        let merged = match self.policy {
            Whole => parts.pop(),
            Sum | SumOfChanges => parts.iter().try_fold(0_i64, add).map(Reply::Integer),
            AllOk => Some(Reply::OK),
            Lowest => Some(lowest(&parts)),
            InOrder => in_order(&self.order, parts).map(Reply::Array),
            NextItems => in_order(&self.order, parts).map(Reply::NextItems),
        };
        merged.unwrap_or_else(|| Reply::error("ERR the partitions sent replies of unexpected types"))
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

fn in_order(order: &[usize], mut parts: Vec<Reply>) -> Option<Vec<Reply>> {
    if !parts.iter().all(|part| matches!(part, Reply::Array(_) | Reply::Bulk(_) | Reply::Compressed(_) | Reply::Nil)) {
        return None;
    }
    let take_last = |part: &usize| match &mut parts[*part] {
        Reply::Array(values) => values.pop().unwrap_or(Reply::Nil),
        value => std::mem::replace(value, Reply::Nil),
    };
    let mut values: Vec<Reply> = order.iter().rev().map(take_last).collect();
    values.reverse();
    Some(values)
}

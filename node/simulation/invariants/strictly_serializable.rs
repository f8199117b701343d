//! Scripts and transactions take effect atomically between request and reply, whichever keys they use (rules X1 to X9,
//! isolation). Locks, rate limiters and counters on two keys rely on it.
//!
//! The check builds the graph of which operation must come before which: by the order of each key's appends, by what
//! reads have seen, and by real time. A history is strictly serializable exactly if that graph has no cycle (Adya,
//! "Weak consistency", 1999).
//!
//! An operation with an unknown outcome may be half applied only if its owner or one of its primaries stopped being a
//! running member at about that time (rule X4, commits).

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    nodes::name_of,
    workload::logs::{KEYS, Logs, Operation, Result, WIDTH, partition},
    world::Violation,
};

pub(crate) const NAME: &str = "strictly_serializable";
/// The milliseconds after an operation's start in which the loss of a member may explain a half commit.
const LONGEST_COMMIT: u64 = 15_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Vertex {
    Operation(usize),
    /// One append of an operation that has lost a member, by its key. Its other appends need not have happened.
    Part(usize, usize),
    Time(u64),
}

/// Checks the invariant. Call this after a final read of every key.
pub(crate) fn check(logs: &Logs) -> Option<Violation> {
    let edges = match edges(logs) {
        Ok(edges) => edges,
        Err(text) => return Some(Violation::new(NAME, text)),
    };
    let first = unsortable(&edges).into_iter().filter_map(|vertex| match vertex {
        Vertex::Operation(number) | Vertex::Part(number, _) => Some(format!("{number}: {:?}", logs.operations[number])),
        Vertex::Time(_) => None,
    });
    let first: Vec<_> = first.take(8).collect();
    (!first.is_empty())
        .then(|| Violation::new(NAME, format!("no serial order explains these operations:\n{}", first.join("\n"))))
}

fn edges(logs: &Logs) -> std::result::Result<Vec<(Vertex, Vertex)>, String> {
    let number = |digits: &[u8]| String::from_utf8_lossy(digits).parse::<usize>().expect("the number of an operation");
    let orders: [Vec<usize>; KEYS] = logs.values.each_ref().map(|value| value.chunks(WIDTH).map(number).collect());
    let mut split = BTreeSet::new();
    for (number, operation) in logs.operations.iter().enumerate().filter(|(_, it)| matches!(it.result, Result::Unknown))
    {
        let appends = operation.accesses.iter().filter(|access| access.appends);
        let applied: BTreeSet<bool> = appends.map(|access| orders[access.key].contains(&number)).collect();
        if has_lost_a_member(logs, operation) {
            split.insert(number);
        } else if applied.len() == 2 {
            return Err(format!("{number} is half applied, although no member was lost: {operation:?}"));
        }
    }
    let writer = |key: usize, position: usize| {
        let number = *orders[key].get(position)?;
        Some(if split.contains(&number) { Vertex::Part(number, key) } else { Vertex::Operation(number) })
    };
    let mut edges = Vec::new();
    for (key, order) in orders.iter().enumerate() {
        let mut positions = BTreeMap::new();
        for (position, number) in order.iter().enumerate() {
            let operation = &logs.operations[*number];
            if positions.insert(number, position).is_some() || matches!(operation.result, Result::NotExecuted) {
                return Err(format!("log:{key} has an append too many of {number}: {operation:?}"));
            }
            edges.extend(writer(key, position).map(|this| (Vertex::Time(operation.invoked), this)));
            edges.extend(writer(key, position).zip(writer(key, position + 1)));
        }
    }
    for (number, operation) in logs.operations.iter().enumerate() {
        let Result::Completed(completed, counts) = &operation.result else { continue };
        let this = Vertex::Operation(number);
        edges.extend([(Vertex::Time(operation.invoked), this), (this, Vertex::Time(completed + 1))]);
        for (access, count) in operation.accesses.iter().zip(counts) {
            let seen = count.checked_sub(1).and_then(|position| writer(access.key, position));
            if *count > orders[access.key].len() || access.appends && seen != Some(this) {
                return Err(format!("log:{} has lost what {number} wrote or read: {operation:?}", access.key));
            }
            edges.extend(seen.map(|seen| (seen, this)));
            edges.extend(writer(access.key, *count).map(|next| (this, next)));
        }
    }
    let mut times: Vec<_> =
        edges.iter().flat_map(|(from, to)| [*from, *to]).filter(|vertex| matches!(vertex, Vertex::Time(_))).collect();
    times.sort_unstable();
    edges.extend(times.windows(2).map(|pair| (pair[0], pair[1])));
    edges.retain(|(from, to)| from != to);
    Ok(edges)
}

/// Whether the operation's owner, or a primary of its keys, stops being a running member before its commit must end.
fn has_lost_a_member(logs: &Logs, operation: &Operation) -> bool {
    let after = |time| logs.topologies.partition_point(|(at, _)| *at <= time);
    let mut involved = BTreeSet::new();
    let during = after(operation.invoked).saturating_sub(1)..after(operation.invoked + LONGEST_COMMIT);
    logs.topologies[during].iter().any(|(_, topology)| {
        involved.extend(topology.named(&name_of(operation.host)).map(|owner| owner.id));
        involved.extend(operation.accesses.iter().filter_map(|it| topology.assignment(partition(it.key)).primary()));
        involved.iter().any(|id| id.0 < topology.next_member && !topology.is_live(*id))
    })
}

/// Returns the vertices that Kahn's topological sort leaves unsorted: those in a cycle or reachable from one.
fn unsortable(edges: &[(Vertex, Vertex)]) -> Vec<Vertex> {
    let mut graph: BTreeMap<Vertex, (usize, Vec<Vertex>)> = BTreeMap::new();
    for (from, to) in edges {
        graph.entry(*from).or_default().1.push(*to);
        graph.entry(*to).or_default().0 += 1;
    }
    let mut free: Vec<_> = graph.iter().filter(|(_, (before, _))| *before == 0).map(|(vertex, _)| *vertex).collect();
    while let Some((_, successors)) = free.pop().and_then(|vertex| graph.remove(&vertex)) {
        for successor in successors {
            if let Some((before, _)) = graph.get_mut(&successor) {
                *before -= 1;
                free.extend((*before == 0).then_some(successor));
            }
        }
    }
    graph.into_keys().collect()
}

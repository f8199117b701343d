//! Which connection serves a key: the only one, or that to a primary of a Redis Cluster.

use anyhow::{Result, ensure};
use mizuya_store::partition::slot;
use redis::{Value, from_redis_value_ref};

use super::server::Primary;

const SLOTS: usize = 16_384;

/// Empty for a server that has all keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) primaries: Vec<Primary>,
    /// For each hash slot, an index into `primaries`.
    owners: Vec<usize>,
}

impl Layout {
    /// Parses the reply to `CLUSTER SLOTS`.
    pub(super) fn parse(reply: &Value) -> Result<Self> {
        let mut ranges = Vec::new();
        for range in reply.as_sequence().unwrap_or_default() {
            let [first, last, Value::Array(primary), ..] = range.as_sequence().unwrap_or_default() else { continue };
            let [host, port, ..] = &primary[..] else { continue };
            let host = from_redis_value_ref::<Option<String>>(host)?.unwrap_or_default();
            let primary = Primary { host, port: from_redis_value_ref(port)? };
            ranges.push((from_redis_value_ref::<usize>(first)?, from_redis_value_ref::<usize>(last)?, primary));
        }
        ranges.sort();
        let mut layout = Self::default();
        for (first, last, primary) in ranges {
            ensure!(first == layout.owners.len() && last < SLOTS, "no primary has the slot {}", layout.owners.len());
            let index = layout.primaries.iter().position(|known| *known == primary).unwrap_or(layout.primaries.len());
            if index == layout.primaries.len() {
                layout.primaries.push(primary);
            }
            layout.owners.resize(last + 1, index);
        }
        ensure!(layout.owners.len() == SLOTS, "no primary has the slot {}", layout.owners.len());
        Ok(layout)
    }

    pub(super) fn node_of(&self, key: &[u8]) -> usize {
        if self.owners.is_empty() { 0 } else { self.owners[usize::from(slot(key))] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_with_an_unassigned_slot_is_refused() {
        let range = |first, last, port| {
            let primary = Value::Array(vec![Value::Nil, Value::Int(port)]);
            Value::Array(vec![Value::Int(first), Value::Int(last), primary])
        };
        let parse = |ranges| Layout::parse(&Value::Array(ranges)).map_err(|error| error.to_string());
        let layout = parse(vec![range(9001, 16_383, 2), range(0, 9000, 1)]).unwrap();
        assert_eq!([b"bar", b"foo"].map(|key| layout.primaries[layout.node_of(key)].port), [1, 2]);
        assert_eq!(parse(vec![range(0, 8, 1), range(10, 16_383, 2)]).unwrap_err(), "no primary has the slot 9");
        assert_eq!(parse(vec![range(0, 8, 1)]).unwrap_err(), "no primary has the slot 9");
    }
}

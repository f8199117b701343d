//! Once a cluster is at rest, every copy in sync has the same keys, values and versions as its primary (rule W3,
//! replication streams). If not, a value changes or disappears at the next failover, long after the fault that caused
//! it.

use mizuya_store::{
    entries::{
        Op, Record,
        collection::{Edit, Elements, pack},
    },
    partition::Partition,
};

use crate::{nodes::Nodes, world::Violation};

pub(crate) const NAME: &str = "copies_are_equal";

/// Normalizes what may differ between copies: deadlines, by their network delay, and the order of elements in a page.
fn comparable(mut records: Vec<Record>) -> Vec<Record> {
    for record in &mut records {
        if let Op::Put { expires, .. } | Op::Edit { expires, .. } = &mut record.op {
            *expires = None;
        }
        if let Op::Edit { edit, .. } = &mut record.op {
            let packed = edit.clone().map_deadlines(|_| 0).elements;
            let mut elements: Vec<_> = Elements::new(&packed).collect();
            elements.sort_by_key(|element| element.name);
            edit.elements = pack(elements.into_iter().map(Edit::Put)).into();
        }
    }
    records
}

pub(crate) fn check(nodes: &Nodes) -> Option<Violation> {
    let topology = nodes.topology()?;
    for (number, assignment) in topology.partitions.iter().enumerate() {
        let partition = Partition(number as u16);
        let held = |id| {
            let member = topology.member(id)?;
            let process = nodes.processes().find(|process| process.generation == member.generation)?;
            let (last, records) = process.node.reports().dump_partition(partition);
            Some((last, comparable(records)))
        };
        let mut copies = assignment.in_sync();
        let Some(first) = copies.next().and_then(held) else { continue };
        for id in copies {
            let Some(other) = held(id) else { continue };
            if other != first {
                let text = format!("partition {number} on {id} holds {other:?}, on its primary {first:?}");
                return Some(Violation::new(NAME, text));
            }
        }
    }
    None
}

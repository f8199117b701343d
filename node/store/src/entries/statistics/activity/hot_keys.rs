//! Finds the most used keys in a stream of sampled accesses, in constant memory.
//!
//! Each key has two possible slots. A key that has neither of them votes against the weaker occupant, and replaces it
//! when its votes are used up: the majority vote of Boyer and Moore, as the "heavy part" of Elastic Sketch applies it
//! (Yang and others, SIGCOMM 2018). Counts start when a key gets its slot, so no key is overestimated by collisions.

use crate::entries::{hash::mix, statistics::key_events::KeyName};

const BUCKETS: usize = 256;
/// Keys with fewer samples are not reported, because they may have been sampled by chance.
const MIN_SAMPLES: u64 = 4;

#[derive(Default)]
pub(super) struct HotKeys {
    /// Empty before the first access.
    buckets: Vec<[Slot; 2]>,
}

#[derive(Clone, Default)]
struct Slot {
    name: KeyName,
    votes: u64,
    present: Usage,
    previous: Usage,
}

/// The estimated use of a key during one or two windows.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    samples: u64,
    pub(super) commands: u64,
    pub(super) bytes: u64,
}

impl HotKeys {
    /// Counts `weight` accesses of `bytes` each.
    pub(super) fn record(&mut self, name: &KeyName, bytes: usize, weight: u64) {
        self.buckets.resize_with(BUCKETS, Default::default);
        let slots = &mut self.buckets[mix(name.hash) as usize % BUCKETS];
        let own = slots.iter().position(|slot| slot.name.hash == name.hash);
        let slot = &mut slots[own.unwrap_or(usize::from(slots[1].votes < slots[0].votes))];
        if own.is_none() {
            if slot.votes > weight {
                slot.votes -= weight;
                return;
            }
            *slot = Slot { name: name.clone(), ..Slot::default() };
        }
        slot.votes += weight;
        slot.present.samples += 1;
        slot.present.commands += weight;
        slot.present.bytes += weight * bytes as u64;
    }

    /// Begins a new window. The current window becomes the previous one, whose counts are dropped.
    pub(super) fn next_window(&mut self) {
        for slot in self.buckets.as_flattened_mut() {
            slot.previous = std::mem::take(&mut slot.present);
            slot.votes = slot.votes.min(slot.previous.commands);
        }
    }

    /// The keys with enough samples, and their use in the present and the previous window. In no order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&KeyName, Usage)> {
        let slots = self.buckets.as_flattened().iter().map(|Slot { name, present, previous, .. }| {
            let samples = present.samples + previous.samples;
            (
                name,
                Usage {
                    samples,
                    commands: present.commands + previous.commands,
                    bytes: present.bytes + previous.bytes,
                },
            )
        });
        slots.filter(|(_, usage)| usage.samples >= MIN_SAMPLES)
    }
}

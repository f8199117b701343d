//! Chooses the partition that loses entries when memory is short.
//!
//! All partitions share one budget, but they differ: a hash tag may put most entries into one partition, while another
//! has the hottest keys. So each partition has tickets in proportion to what it may evict ([`Store::eviction_weight`]),
//! and a draw decides (Waldspurger and Weihl: "Lottery scheduling"). A draw reads one number, and no partition has to
//! be locked for it.
//!
//! ```text
//! weights   p0: 10   p1: 70   p2: 20
//! tickets   p0 p1 p1 p1 p1 p1 p1 p1 p2 p2
//! ```
//!
//! The tickets are redistributed in each tick, so they are up to 20 ms old.
//!
//! [`Store::eviction_weight`]: mizuya_store::entries::Store::eviction_weight

use std::sync::atomic::{AtomicU16, Ordering};

use mizuya_store::{entries::mix, partition::Partition};

/// Number of tickets. A partition with less than 1/1024 of the total weight gets a ticket only in some deals.
const TICKETS: usize = 1 << TICKET_BITS;
const TICKET_BITS: u32 = 10;

/// Maps each ticket to a partition.
pub struct Lottery(Box<[AtomicU16]>);

impl Lottery {
    /// All partitions have the same chance until tickets are dealt.
    pub fn new(partitions: u16) -> Self {
        Self((0..TICKETS).map(|ticket| AtomicU16::new((ticket % usize::from(partitions)) as u16)).collect())
    }

    /// Draws a partition, using the top bits of `random`.
    pub fn draw(&self, random: u64) -> Partition {
        Partition(self.0[(random >> (u64::BITS - TICKET_BITS)) as usize].load(Ordering::Relaxed))
    }

    /// Distributes the tickets by weight, indexed by partition number. If all weights are 0, the tickets stay as they
    /// are.
    pub fn deal(&self, weights: &[u64], random: u64) {
        let total: u64 = weights.iter().sum();
        // A random offset gives small partitions their share over several deals.
        let offset = (mix(random) >> 32) as f64 / (1_u64 << 32) as f64;
        let place = |ticket: usize| (ticket as f64 + offset) / TICKETS as f64 * total as f64;
        let mut ticket = 0;
        let mut sum = 0;
        for (number, weight) in weights.iter().enumerate() {
            sum += weight;
            while ticket < TICKETS && place(ticket) < sum as f64 {
                self.0[ticket].store(number as u16, Ordering::Relaxed);
                ticket += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how often each partition is drawn, per thousand draws.
    fn drawn(lottery: &Lottery, partitions: usize, deals: u64, weights: &[u64]) -> Vec<u64> {
        let mut counts = vec![0; partitions];
        for number in 0..100_000 {
            if deals > 0 && number % (100_000 / deals) == 0 {
                lottery.deal(weights, number);
            }
            counts[lottery.draw(mix(number)).index()] += 1;
        }
        counts.iter().map(|count| (count + 50) / 100).collect()
    }

    #[test]
    fn partitions_are_drawn_by_their_weight() {
        let lottery = Lottery::new(4);
        assert!(drawn(&lottery, 4, 0, &[]).iter().all(|count| (240..260).contains(count)));
        let counts = drawn(&lottery, 4, 1, &[100, 0, 700, 200]);
        let expected = [100, 0, 700, 200];
        assert!(counts.iter().zip(expected).all(|(count, expected)| count.abs_diff(expected) < 10), "{counts:?}");
        lottery.deal(&[0; 4], 1);
        assert_eq!(drawn(&lottery, 4, 0, &[]), counts);
    }

    #[test]
    fn a_tiny_partition_has_its_turn_at_times() {
        const SMALL: u64 = 1000;
        let lottery = Lottery::new(1024);
        let mut weights = vec![SMALL; 1024];
        weights[7] = SMALL * 100_000;
        let mut seen = std::collections::BTreeSet::new();
        for random in 0..1000 {
            lottery.deal(&weights, random);
            seen.extend(lottery.0.iter().map(|ticket| ticket.load(Ordering::Relaxed)));
        }
        assert_eq!(seen.len(), 1024);
    }
}

//! Adapts the entries' budget to the resident memory of the process.
//!
//! An allocator can reuse freed memory for another size class only when a whole page is free. If value sizes shift over
//! time, old entries pin such pages, and the process can use two or three times the accounted memory. Defragmentation
//! frees those pages, but more slowly than clients can write. So the budget is cut if the process stays near its limit,
//! and restored afterwards. [Short-lived](super::short_lived) memory causes no cut: it gets an allowance, and waits.
//!
//! After its limit was lowered, a process is too large until eviction and defragmentation catch up. A cut for that
//! excess would evict entries that fit. So while the process shrinks, only the limit that the kernel enforces can cause
//! a cut.

use std::time::Duration;

use mizuya_limits::{Allocated, Allowance, Claimed};
use mizuya_settings::memory::headroom;
use mizuya_store::clock::Millis;

use super::{
    short_lived::{RecentMinimum, Sample, ShortLived},
    write_pace::WritePace,
};

// The thresholds are thousandths of the headroom that the process uses, beyond the budget of its entries.
/// Above this, new work waits, and lasting memory cuts the budget. Below it, the budget is restored.
const CUT_ABOVE: u64 = 500;
/// Above this, work that has begun waits too, and heavy writers are throttled.
const SLOW_ABOVE: u64 = 733;
/// Above this, writes wait. A process whose value sizes grow stays near it for many seconds. The rest must hold the
/// program's code, which the kernel may charge to the container, and would otherwise keep loading again.
const WRITES_UP_TO: u64 = 800;
/// Above this, any client that holds memory may be shed.
const DROP_ABOVE: u64 = 867;
/// A block that was claimed may take the process up to this. The rest is for the kernel's own memory.
const CLAIMS_UP_TO: u64 = 950;
/// At this share of the highest rate, the buffers of a peer's stream drain in half a second.
const BACKLOG_RATE: f64 = 1.0 / 16.0;
/// New work may take this fraction of the headroom, unless that exhausts the room.
const LEAST_ROOM: u64 = 8;
/// The budget is cut again when the process has grown by this fraction of the headroom.
const STEPS: u64 = 77;
/// The budget is never cut below 1/4 of its configured value.
const FLOOR: u64 = 4;
/// A process that has not become smaller for this long has finished shrinking.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(10);

/// Which clients lose the memory that a node holds for them, such as unread replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shedding {
    /// Those that have neither sent nor read for [`Shedding::STALL`].
    Stalled,
    Any,
}

impl Shedding {
    pub const STALL: Duration = Duration::from_secs(1);
}

/// A limit of the process, and the part of it that is not for entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scale {
    limit: u64,
    headroom: u64,
}

impl Scale {
    fn new(limit: u64, max: u64) -> Self {
        Self { limit, headroom: headroom(limit, max) }
    }

    /// Returns the size of a process that uses so many thousandths of the headroom.
    fn at(self, thousandths: u64) -> u64 {
        self.limit - self.headroom * (1000 - thousandths) / 1000
    }
}

/// The state of the budget controller. All sizes are in bytes.
#[derive(Clone, Debug)]
pub struct Headroom {
    scale: Scale,
    /// The kernel would kill the process at some size.
    has_container_limit: bool,
    max: u64,
    budget: u64,
    /// Resident memory at the last cut. `None` if the process has been below the threshold since.
    cut_at: Option<u64>,
    shrinking: Option<Shrinking>,
    short_lived: ShortLived,
    lasting: RecentMinimum,
    /// When the room has last admitted new work.
    had_room: Millis,
    /// When a block was last claimed or still kept the process above [`DROP_ABOVE`], if that was a moment ago.
    last_claim: Option<Millis>,
    in_transit: u64,
    unread_replies: u64,
    pace: WritePace,
}

/// The progress of a process towards a lower limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shrinking {
    /// The former limit, or the container's limit if that is lower.
    ceiling: Scale,
    /// The lowest sum of resident memory and entries so far. Entries fall first, and resident memory follows.
    smallest: u64,
    deadline: Millis,
}

impl Headroom {
    /// Creates a controller for a process that must stay below `limit`, and whose entries may use at most `max`.
    pub fn new(limit: u64, max: u64) -> Self {
        let scale = Scale::new(limit, max);
        let short_lived = ShortLived::default();
        Self {
            scale,
            has_container_limit: true,
            max,
            budget: max,
            cut_at: None,
            shrinking: None,
            short_lived,
            lasting: RecentMinimum::default(),
            had_room: Millis(0),
            last_claim: None,
            in_transit: 0,
            unread_replies: 0,
            pace: WritePace::default(),
        }
    }

    /// Switches to other limits.
    pub fn resize(&mut self, limit: u64, max: u64, now: Millis) {
        let ceiling = self.ceiling();
        let shrinking = Shrinking { ceiling, smallest: u64::MAX, deadline: now + SHRINK_TIMEOUT };
        let budget = self.budget.clamp(max / FLOOR, max);
        let shrinking = (limit < ceiling.limit).then_some(shrinking);
        let (short_lived, lasting) = (self.short_lived.clone(), self.lasting.clone());
        *self = Self { budget, shrinking, short_lived, lasting, had_room: now, ..Self::new(limit, max) };
    }

    /// Records the limit that the kernel enforces. Tracks a process whose limit was lowered, until it fits or stops
    /// shrinking.
    pub fn follow_container(&mut self, container: Option<u64>, resident: u64, accounted: u64, now: Millis) {
        self.has_container_limit = container.is_some();
        let step = self.step();
        let Some(shrinking) = &mut self.shrinking else { return };
        if let Some(limit) = container.filter(|limit| *limit < shrinking.ceiling.limit) {
            shrinking.ceiling = Scale::new(limit, self.max);
        }
        if resident + accounted + step <= shrinking.smallest {
            shrinking.smallest = resident + accounted;
            shrinking.deadline = now + SHRINK_TIMEOUT;
        }
        if now >= shrinking.deadline || resident < self.scale.at(CUT_ABOVE) {
            self.shrinking = None;
            self.cut_at = None;
        }
    }

    /// Returns the limit that the process must not exceed at this moment.
    fn ceiling(&self) -> Scale {
        self.shrinking.map_or(self.scale, |shrinking| shrinking.ceiling)
    }

    /// Returns the size above which lasting memory cuts the budget.
    fn cut_above(&self) -> u64 {
        self.ceiling().at(if self.shrinking.is_some() { SLOW_ABOVE } else { CUT_ABOVE })
    }

    fn least_room(&self) -> u64 {
        self.ceiling().headroom / LEAST_ROOM
    }

    fn step(&self) -> u64 {
        (self.scale.headroom / STEPS).max(1)
    }

    /// Whether resident memory exceeds the entries' bytes so far that most of the excess must be free. Free memory is
    /// worth returning to the OS: other processes could use it, and autoscalers count it as used.
    pub fn has_much_spare(resident: u64, entries: u64) -> bool {
        const OTHERS: u64 = 48 << 20;
        resident > entries / 2 * 3 + OTHERS
    }

    /// Whether resident memory exceeds the entries' bytes by enough to justify scanning for sparse pages. A process
    /// that is far from its limit can afford more waste.
    pub fn may_be_fragmented(&self, resident: u64, entries: u64) -> bool {
        const OTHERS: u64 = 24 << 20;
        let waste = (entries / 8).min(self.scale.headroom / 4);
        Self::has_much_spare(resident, entries) || resident > self.scale.at(0).max(entries + waste + OTHERS)
    }

    /// Returns how many bytes one round of defragmentation may move. The process may grow by that much meanwhile.
    pub fn defrag_bytes(&self, resident: u64) -> u64 {
        let room = self.ceiling().at(CLAIMS_UP_TO).saturating_sub(resident);
        (room / 4).min(self.scale.headroom / 10).max(self.step())
    }

    pub fn limit(&self) -> u64 {
        self.scale.limit
    }

    /// Whether the process may grow in huge pages. The freed parts of such a page leave the resident memory, but still
    /// take memory, and a container is OOM-killed for them. Without a container, all must fit into the headroom.
    pub fn can_afford_huge_pages(&self, resident: u64) -> bool {
        !self.has_container_limit && resident < self.scale.limit - self.scale.at(CUT_ABOVE)
    }

    /// Whether a growth of the process by `bytes` is enough for another cut.
    pub fn is_growth(&self, bytes: u64) -> bool {
        bytes >= self.step()
    }

    /// Whether the budget has to be cut if the process grows further.
    pub fn is_short(&self, resident: u64) -> bool {
        resident > self.scale.at(CUT_ABOVE)
    }

    /// Whether heavy writers must be throttled, because the process could exceed its limit before eviction catches up.
    pub fn is_near_limit(&self, resident: u64) -> bool {
        resident > self.ceiling().at(SLOW_ABOVE)
    }

    /// Returns how many bytes clients may send unthrottled before the next measurement: half of the free memory.
    pub fn read_allowance(&self, resident: u64) -> u64 {
        if self.is_near_limit(resident) { 0 } else { (self.ceiling().limit - resident) / 2 }
    }

    /// Returns the share of its highest rate that the read throttle may have. It is zero where all writes wait.
    pub fn read_rate(&self, resident: u64) -> f64 {
        let range = self.ceiling().at(WRITES_UP_TO) - self.ceiling().at(SLOW_ABOVE);
        (self.left_for_writes(resident) as f64 / range.max(1) as f64).min(1.0)
    }

    /// As [`Self::read_rate`], for a peer's stream. It keeps moving where writes wait, because its backlog is followed
    /// by the removals and confirmations that free memory.
    pub fn stream_rate(&self, resident: u64) -> f64 {
        let least = if resident < self.ceiling().at(CLAIMS_UP_TO) { BACKLOG_RATE } else { 0.0 };
        self.read_rate(resident).max(least)
    }

    /// Returns by how many bytes writes may still grow the process, which they do if their evictions free no whole
    /// pages. Only the commands and replies in transit may take it further.
    fn left_for_writes(&self, resident: u64) -> u64 {
        // Without an OOM kill to avoid, a process that is too large is better than one that stores nothing.
        if !self.has_container_limit {
            return u64::MAX;
        }
        let most = (self.ceiling().at(WRITES_UP_TO) + self.in_transit).min(self.ceiling().at(CLAIMS_UP_TO));
        most.saturating_sub(resident)
    }

    /// Records the claims, and the bytes of clients' commands and unread replies.
    pub fn observe_traffic(&mut self, claimed: Claimed, commands: u64, unread_replies: u64, now: Millis) {
        let is_claimed = claimed.now + claimed.largest > 0;
        self.last_claim = if is_claimed { Some(now) } else { self.last_claim.filter(|at| now < *at + Shedding::STALL) };
        // A long value of the node's own client, and one of a peer.
        self.in_transit = 2 * claimed.largest + commands + unread_replies;
        self.unread_replies = unread_replies;
    }

    /// Records what the process has allocated, of which `accounted` bytes are entries. Call this before the methods
    /// that follow.
    pub fn observe(&mut self, resident: u64, allocated: Allocated, accounted: u64, now: Millis) {
        let had_room = self.allowance(resident).new_work + (allocated.now - allocated.lowest) > 0;
        if had_room {
            self.had_room = now;
        }
        if resident > self.ceiling().at(DROP_ABOVE) {
            self.last_claim = self.last_claim.and(Some(now));
        }
        let [bytes, lowest] = [allocated.now, allocated.lowest].map(|bytes| bytes - accounted as i64);
        let is_inconclusive = had_room && resident + self.least_room() >= self.ceiling().at(CUT_ABOVE);
        self.short_lived.record(Sample { now: bytes, lowest, is_inconclusive, in_transit: self.in_transit }, now);
    }

    /// Returns how much the process may allocate until the next measurement.
    pub fn allowance(&self, resident: u64) -> Allowance {
        let ceiling = self.ceiling();
        let until = |threshold| ceiling.at(threshold) as i64 - resident as i64;
        let least = self.least_room() as i64 - self.short_lived.bytes() as i64;
        let begun_work = until(SLOW_ABOVE);
        let new_work = until(CUT_ABOVE).max(least.min(begun_work));
        // Otherwise a series of long values would keep the process at the size at which their readers are shed.
        let for_claims = ceiling.at(CLAIMS_UP_TO).saturating_sub(self.unread_replies).max(ceiling.at(DROP_ABOVE));
        Allowance {
            new_work,
            begun_work,
            ceiling: for_claims as usize,
            is_at_limit: self.left_for_writes(resident) == 0,
            pauses_writes: false,
        }
    }

    /// Whether writes must wait for a moment, so that the memory which is left lasts until a round of defragmentation
    /// ends.
    pub fn pauses_writes(&mut self, resident: u64, is_defragmenting: bool, now: Millis) -> bool {
        let is_fragmented = self.is_short(resident.saturating_sub(self.short_lived.bytes()));
        self.pace.is_pause(is_defragmenting && is_fragmented && self.read_rate(resident) < 1.0, now)
    }

    /// Returns the size above which an OOM kill threatens. Long values that were claimed may come closer to it.
    fn shed_above(&self) -> u64 {
        self.ceiling().at(if self.last_claim.is_some() { CLAIMS_UP_TO } else { DROP_ABOVE })
    }

    /// Returns which clients have to give up their memory: any to avoid an OOM kill, and stalled ones if waiting has
    /// not drained the room, because their memory would soon count as lasting.
    pub fn shedding(&self, resident: u64, now: Millis) -> Option<Shedding> {
        if resident > self.shed_above() {
            return Some(Shedding::Any);
        }
        (now >= self.had_room + Shedding::STALL).then_some(Shedding::Stalled)
    }

    /// Returns the size that [`Self::budget_for`] should react to, which leaves short-lived memory out. Only a process
    /// at its limit evicts for that too, because an OOM kill would cost all entries.
    pub fn lasting_size(&mut self, resident: u64, now: Millis) -> u64 {
        let (cut, slow) = (self.cut_above(), self.ceiling().at(SLOW_ABOVE));
        let kept = resident.saturating_sub(self.short_lived.bytes());
        // Short-lived blocks may keep as many bytes again in partly used pages.
        let has_lasted = self.lasting.record(kept.saturating_sub(self.short_lived.bytes()), now);
        // Defragmentation gets some seconds for a moderate excess. That never makes room for more entries.
        let least = kept.saturating_sub(slow - cut).max(kept.min(cut));
        has_lasted.max(least).max(resident.saturating_sub(self.shed_above() - cut))
    }

    /// Call this after a round of defragmentation. If writes still wait, the process won't grow to cause the next cut,
    /// and won't shrink without one either.
    pub fn defragmented(&mut self, resident: u64) {
        if self.left_for_writes(resident) == 0 {
            self.cut_at = None;
        }
    }

    /// Returns the new budget for a process with `resident` bytes, of which `accounted` are entries. Call it often, so
    /// that the process grows little between calls.
    ///
    /// Above the threshold, the budget is cut by as much as the process grows. Without growth it stays, because new
    /// entries can reuse the memory of evicted ones.
    pub fn budget_for(&mut self, resident: u64, accounted: u64) -> u64 {
        let bound = self.cut_above();
        let growth = resident.saturating_sub(self.cut_at.unwrap_or(bound));
        if resident <= bound {
            // Short-lived memory blurs the size, and each dip would be followed by another cut for the same excess.
            if resident + self.short_lived.bytes() < bound {
                self.cut_at = None;
            }
            if let Some(free @ 1..) = self.scale.at(CUT_ABOVE).checked_sub(resident) {
                self.budget = self.budget.max(accounted.saturating_add(free).min(self.max));
            }
        } else if self.is_growth(growth) {
            self.cut_at = Some(resident);
            // The cut for a process that is too large and the cut to a lower `max` overlap, so they are not added.
            let base = if self.shrinking.is_some() { accounted } else { self.budget.min(accounted) };
            let cut = base.saturating_sub(growth);
            self.budget = self.budget.min(cut.max(self.max / FLOOR));
        }
        self.budget
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: u64 = 1000;
    const MAX: u64 = 700;

    #[test]
    fn the_cuts_add_up_to_the_excess_and_rest_causes_none() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        assert_eq!(headroom.budget_for(850, 700), 700);
        assert_eq!(headroom.budget_for(852, 700), 700);
        assert_eq!(headroom.budget_for(860, 700), 690);
        assert_eq!(headroom.budget_for(860, 700), 690);
        assert_eq!(headroom.budget_for(870, 690), 680);
        assert_eq!(headroom.budget_for(865, 680), 680);
        assert_eq!(headroom.budget_for(870, 680), 680);
        // The cut starts from the accounted bytes, not from an unused budget.
        assert_eq!(headroom.budget_for(880, 500), 490);
        assert_eq!(headroom.budget_for(2000, 500), MAX / FLOOR);
    }

    /// Returns the controller of a full node, whose process had 800 bytes before a burst of these sizes.
    fn after_burst(sizes: &[u64]) -> Headroom {
        let mut headroom = Headroom::new(LIMIT, MAX);
        for bytes in [0].iter().chain(sizes) {
            let now = 750 + *bytes as i64;
            headroom.observe(800 + bytes, Allocated { now, lowest: now }, MAX, Millis(0));
        }
        headroom
    }

    fn budget_at(headroom: &mut Headroom, resident: u64, second: u64) -> u64 {
        let lasting = headroom.lasting_size(resident, Millis(second * 1000));
        headroom.budget_for(lasting, MAX)
    }

    #[test]
    fn short_lived_memory_cuts_only_by_what_takes_the_process_to_its_limit() {
        let budget = |bytes, resident| {
            let mut headroom = after_burst(&[bytes]);
            (0..10).map(|second| budget_at(&mut headroom, resident, second)).min().unwrap()
        };
        assert_eq!([budget(120, 920), budget(160, 960), budget(170, 970)], [700, 700, 691]);
        // It explains partly used pages too, but not more than its own size.
        assert_eq!([budget(30, 910), budget(20, 910)], [700, 680]);
    }

    #[test]
    fn a_moderate_excess_cuts_only_after_it_has_lasted_for_seconds() {
        let budgets = |sizes: [u64; 6]| {
            let (mut headroom, mut seconds) = (after_burst(&[]), 0..);
            sizes.map(|resident| budget_at(&mut headroom, resident, seconds.next().unwrap()))
        };
        assert_eq!(budgets([800, 900, 900, 840, 900, 900]), [700; 6]);
        assert_eq!(budgets([800, 900, 900, 900, 900, 900]), [700, 700, 700, 700, 650, 650]);
        assert_eq!(budgets([800, 930, 850, 850, 850, 840]), [700, 690, 690, 690, 690, 700]);
    }

    #[test]
    fn claimed_blocks_get_no_client_shed() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        let sheds_any = [(0, 0), (50, 100), (0, 1000), (0, 1100)].map(|(largest, now)| {
            headroom.observe_traffic(Claimed { now: 0, largest }, 0, 0, Millis(now));
            [980, 990].map(|resident| headroom.shedding(resident, Millis(now)) == Some(Shedding::Any))
        });
        assert_eq!(sheds_any, [[true, true], [false, true], [false, true], [true, true]]);
    }

    #[test]
    fn a_claimed_block_gets_no_client_shed_however_long_it_takes_to_read() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        let sheds_any = [(50, 980, 0), (0, 980, 900), (0, 980, 1800), (0, 900, 2700), (0, 980, 3600)].map(
            |(largest, resident, now)| {
                headroom.observe_traffic(Claimed { now: 0, largest }, 0, 0, Millis(now));
                headroom.observe(resident, Allocated { now: 0, lowest: 0 }, MAX, Millis(now));
                headroom.shedding(resident, Millis(now)) == Some(Shedding::Any)
            },
        );
        assert_eq!(sheds_any, [false, false, false, false, true]);
    }

    #[test]
    fn a_process_whose_writes_wait_is_cut_again_until_defragmentation_helps() {
        for (resident, expected) in [(930, [620, 620]), (970, [580, 460])] {
            let mut headroom = Headroom::new(LIMIT, MAX);
            let first = headroom.budget_for(resident, MAX);
            headroom.defragmented(resident);
            assert_eq!([first, headroom.budget_for(resident, first)], expected);
        }
    }

    #[test]
    fn claims_stay_below_the_size_at_which_readers_are_shed() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        let ceilings = [0, 10, 100].map(|unread_replies| {
            headroom.observe_traffic(Claimed { now: 0, largest: 50 }, 50, unread_replies, Millis(0));
            headroom.allowance(900).ceiling
        });
        assert_eq!((ceilings, headroom.shed_above()), ([985, 975, 961], 985));
    }

    #[test]
    fn a_burst_does_not_repeat_the_cut_for_an_excess() {
        let mut headroom = after_burst(&[40]);
        assert_eq!(
            [(870, MAX), (850, 680), (870, 680)].map(|(lasting, entries)| headroom.budget_for(lasting, entries)),
            [680; 3]
        );
    }

    #[test]
    fn new_work_waits_before_begun_work_does_and_lasting_memory_leaves_it_a_share() {
        let allowance = |sizes: &[u64], resident| {
            let Allowance { new_work, begun_work, .. } = after_burst(sizes).allowance(resident);
            [new_work, begun_work]
        };
        assert_eq!([allowance(&[], 800), allowance(&[60], 860)], [[50, 120], [-10, 60]]);
        assert_eq!([allowance(&[], 870), allowance(&[], 910), allowance(&[], 930)], [[37, 50], [10, 10], [-10, -10]]);
    }

    #[test]
    fn only_memory_that_keeps_the_room_full_for_seconds_costs_entries() {
        for (drains_to, expected) in [(40, 700), (70, 680)] {
            let mut headroom = after_burst(&[]);
            let allocated = Allocated { now: 750 + 70, lowest: 750 + drains_to };
            let budgets = (1..60).map(|second| {
                headroom.observe(870, allocated, MAX, Millis(second * 1000));
                budget_at(&mut headroom, 870, second)
            });
            assert_eq!(budgets.min(), Some(expected));
        }
    }

    #[test]
    fn stalled_clients_are_shed_only_if_the_room_stays_full() {
        for (drains_to, expected) in [(40, None), (70, Some(Shedding::Stalled))] {
            let mut headroom = after_burst(&[70]);
            headroom.observe(870, Allocated { now: 750 + 70, lowest: 750 + drains_to }, MAX, Millis(500));
            let shedding =
                [(870, 999), (870, 1000), (962, 999)].map(|(size, now)| headroom.shedding(size, Millis(now)));
            assert_eq!(shedding, [None, expected, Some(Shedding::Any)]);
        }
    }

    #[test]
    fn room_comes_back_as_far_as_there_is_some() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        headroom.budget_for(950, 700);
        assert_eq!(headroom.budget_for(850, 600), 600);
        assert_eq!(headroom.budget_for(840, 600), 610);
        assert_eq!(headroom.budget_for(840, 605), 615);
        assert_eq!(headroom.budget_for(840, 300), 615);
        assert_eq!(headroom.budget_for(300, 300), MAX);
    }

    #[test]
    fn a_shrinking_process_is_cut_only_near_the_limit_of_its_container_and_a_higher_limit_restores_the_budget() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        headroom.resize(500, 300, Millis(0));
        for (container, resident, entries, budget) in
            [(1000, 800, 700, 300), (1000, 830, 400, 300), (500, 450, 300, 300), (500, 470, 300, 290)]
        {
            headroom.follow_container(Some(container), resident, entries, Millis(0));
            assert_eq!(headroom.budget_for(resident, entries), budget, "{resident} of {container}");
        }
        headroom.resize(2000, 1400, Millis(0));
        assert_eq!(headroom.budget_for(870, 470), 1300);
    }

    #[test]
    fn a_process_that_stops_shrinking_above_its_new_limit_is_cut() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        headroom.resize(500, 300, Millis(0));
        for (seconds, resident, budget) in [(0, 800, 300), (9, 480, 300), (18, 480, 300), (19, 480, 245)] {
            headroom.follow_container(None, resident, 300, Millis(seconds * 1000));
            assert_eq!(headroom.budget_for(resident, 300), budget, "after {seconds} s");
        }
    }

    #[test]
    fn short_of_memory_before_it_is_near_its_limit() {
        let headroom = Headroom::new(LIMIT, MAX);
        let at = |resident| (headroom.is_short(resident), headroom.is_near_limit(resident));
        assert_eq!([850, 851, 920, 921].map(at), [(false, false), (true, false), (true, false), (true, true)]);
        assert_eq!([2, 3].map(|bytes| headroom.is_growth(bytes)), [false, true]);
        let mut small = Headroom::new(256 << 20, 160 << 20);
        assert!(!small.can_afford_huge_pages(0));
        small.follow_container(None, 0, 0, Millis(0));
        assert_eq!([38, 39].map(|mib| small.can_afford_huge_pages(mib << 20)), [true, false]);
    }

    #[test]
    fn heavy_writers_slow_down_to_a_halt_and_then_all_writes_wait() {
        let at = |in_transit, resident| {
            let mut headroom = Headroom::new(LIMIT, MAX);
            headroom.observe_traffic(Claimed::default(), in_transit, 0, Millis(0));
            ((100.0 * headroom.read_rate(resident)) as u8, headroom.allowance(resident).is_at_limit)
        };
        assert_eq!([920, 935, 940].map(|resident| at(0, resident)), [(100, false), (25, false), (0, true)]);
        assert_eq!([975, 985].map(|resident| at(100, resident)), [(50, false), (0, true)]);
        assert_eq!(
            [920, 940, 985].map(|resident| Headroom::new(LIMIT, MAX).stream_rate(resident)),
            [1.0, BACKLOG_RATE, 0.0]
        );
    }

    #[test]
    fn writes_get_short_turns_while_a_process_near_its_limit_is_defragmented() {
        let turns = |burst, resident, is_defragmenting, every| {
            let mut headroom = after_burst(&[burst]);
            let mut is_turn = |now: &u64| !headroom.pauses_writes(resident, is_defragmenting, Millis(*now));
            (0..2100).step_by(every).filter(&mut is_turn).count()
        };
        assert_eq!([turns(0, 930, true, 5), turns(0, 930, true, 100)], [20, 3]);
        assert_eq!([turns(0, 920, true, 5), turns(0, 930, false, 5), turns(80, 930, true, 5)], [420; 3]);
    }

    #[test]
    fn writes_leave_room_for_the_code() {
        let left = |limit: u64, max: u64| limit - (Scale::new(limit << 20, max << 20).at(WRITES_UP_TO) >> 20);
        assert_eq!([left(256, 160), left(400, 280), left(2048, 1741)], [16, 24, 62]);
    }

    #[test]
    fn writes_never_wait_in_a_process_that_the_kernel_would_not_kill() {
        let mut headroom = Headroom::new(LIMIT, MAX);
        headroom.follow_container(None, 2000, MAX, Millis(0));
        assert!(headroom.read_rate(2000) >= 1.0 && !headroom.allowance(2000).is_at_limit);
    }

    #[test]
    fn a_large_process_may_use_half_of_its_headroom_before_a_cut() {
        let mut headroom = Headroom::new(2000, 1700);
        assert!(!headroom.is_short(1850));
        assert_eq!([1850, 1860].map(|resident| headroom.budget_for(resident, 1700)), [1700, 1690]);
        let large = Headroom::new(2000 << 20, 1700 << 20);
        assert_eq!([1790, 1810].map(|mib| large.may_be_fragmented(mib << 20, 1700 << 20)), [false, true]);
    }

    #[test]
    fn moderate_waste_is_searched_only_near_the_limit() {
        let is_searched = |limit: u64, resident: u64, entries: u64| {
            Headroom::new(limit << 20, 0).may_be_fragmented(resident << 20, entries << 20)
        };
        assert!(is_searched(1000, 750, 600) && !is_searched(2000, 750, 600) && is_searched(2000, 1000, 600));
    }

    #[test]
    fn an_emptied_process_has_much_spare_and_a_full_one_has_not() {
        let at = |resident: u64, entries: u64| Headroom::has_much_spare(resident << 20, entries << 20);
        assert_eq!(
            [at(210, 0), at(30, 0), at(230, 160), at(700, 512), at(900, 300)],
            [true, false, false, false, true]
        );
    }

    /// Simulates an allocator that never returns the pages of evicted entries.
    #[test]
    fn a_process_that_never_gives_back_stops_before_its_limit() {
        let mut headroom = Headroom::new(1 << 30, 700 << 20);
        let mut resident = 800 << 20;
        let mut accounted = 700 << 20;
        let began: u64 = accounted;
        while accounted > began / 2 {
            if !headroom.allowance(resident).is_at_limit {
                // Half of the written bytes reuse freed memory.
                resident += 1 << 19;
                accounted += 1 << 20;
            }
            headroom.defragmented(resident);
            accounted = accounted.min(headroom.budget_for(resident, accounted));
        }
        assert!(resident < headroom.scale.at(WRITES_UP_TO) + (1 << 19), "{resident}");
    }

    proptest! {
        #[test]
        fn between_the_floor_and_the_configured_budget(
            limit in 1..1_u64 << 40,
            max in 1..1_u64 << 40,
            seen in prop::collection::vec((0..1_u64 << 41, 0..1_u64 << 41), 1..100),
        ) {
            let mut headroom = Headroom::new(limit, max);
            let mut last = max;
            for (resident, accounted) in seen {
                let budget = headroom.budget_for(resident, accounted);
                prop_assert!((max / FLOOR..=max).contains(&budget));
                prop_assert!(resident > headroom.scale.at(CUT_ABOVE) || budget >= last, "cut without need");
                prop_assert!(resident < headroom.scale.at(CUT_ABOVE) || budget <= last, "given where there is none");
                prop_assert_eq!(headroom.budget_for(resident, accounted), budget, "cut twice for the same");
                last = budget;
            }
        }
    }
}

//! The minimum-cost flow behind placement, solved by cycle canceling (Klein 1967).
//!
//! A *seat* is a member, and a *unit* is one copy or primary role. Starting from the current arrangement, units are
//! moved along negative-cost cycles between seats; when there is none, the arrangement is optimal. An example with one
//! copy of each partition: `a` has three partitions, `b` two, the new member `c` none. Moving a unit from `a` to `c`
//! costs one move and saves a missing share, so it is done. Moving another would only shift the shortage, so it is not.

/// The cost of a unit. The prices are so far apart that no cycle adds up to the next one, so costs compare
/// lexicographically.
pub(super) type Cost = i128;

/// Price of a unit above the share, times the number of units above it.
pub(super) const EVEN: Cost = 1;
/// Price of keeping a less preferable copy.
pub(super) const CHOICE: Cost = 1 << 20;
/// Price of building a new copy.
pub(super) const MOVE: Cost = 1 << 40;
/// Price of a unit missing from the share, times the number of missing units.
pub(super) const SHARE: Cost = 1 << 60;
/// Price of two copies of a partition in one zone.
pub(super) const ZONE: Cost = 1 << 80;
/// Further price of two copies on one machine.
pub(super) const MACHINE: Cost = 1 << 90;
/// Price of a unit above the cap, times the number of units above it. An arrangement within the caps always exists.
pub(super) const CAP: Cost = 1 << 100;

/// The numbers of a seat's zone and machine, which are below the number of seats. A machine is in one zone.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) zone: usize,
    pub(super) machine: usize,
}

/// A member's current relation to a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grade {
    Primary,
    InSync,
    Syncing,
    New,
}

/// Price of a unit by its [`Grade`].
pub(super) type Prices = [Cost; 4];

/// Prices for copies: the primary's copy is dropped last, and a copy that is still syncing first.
pub(super) const COPIES: Prices = [0, 2 * CHOICE, 3 * CHOICE, MOVE];
/// Prices for primaries: a handover to an in-sync copy is cheaper than one to a copy that must be filled first.
pub(super) const PRIMARIES: Prices = [0, CHOICE, MOVE, 2 * MOVE];

/// How many units a seat should have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    /// The share, rounded down. No seat has less unless caps, machines or zones require it.
    floor: u32,
    /// The most that a seat may have.
    cap: u32,
}

impl Share {
    fn of(units: usize, seats: usize) -> Self {
        let cap = units.div_ceil(seats).max(units * 11 / (seats * 10));
        Self { floor: (units / seats) as u32, cap: cap as u32 }
    }

    pub(super) fn of_primaries(partitions: usize, seats: usize) -> Self {
        Self::of(partitions, seats)
    }

    /// Computes the share of copies. Its cap is at most `factor` times the cap of primaries, so each holder can be
    /// primary of 1/`factor` of its copies. By the integrality of flows, a choice of primaries within their cap then
    /// exists for any placement of copies. The share itself always fits under this cap.
    pub(super) fn of_copies(partitions: usize, seats: usize, factor: usize) -> Self {
        let share = Self::of(partitions * factor, seats);
        Self { cap: share.cap.min(factor as u32 * Self::of_primaries(partitions, seats).cap), ..share }
    }

    /// Price of a seat's `load`th unit; rises with the load, so that flows even out.
    fn price(self, load: u32) -> Cost {
        let above = |mark: u32| Cost::from(load.saturating_sub(mark));
        match load {
            _ if load <= self.floor => -SHARE * Cost::from(self.floor - load + 1),
            _ => CAP * above(self.cap) + EVEN * above(self.floor),
        }
    }
}

/// The cheapest way to move a unit from one seat to another.
#[derive(Clone, Copy, Debug)]
struct Arc {
    cost: Cost,
    weight: u32,
    partition: usize,
}

/// One step of a cycle: a unit of a partition moves to another seat. A hop without a partition connects a seat with the
/// pool, a virtual node that prices the loads: it leads from the pool to the seat that loses a unit, or to the pool
/// from the seat that gains one.
#[derive(Clone, Copy, Debug)]
struct Hop {
    from: usize,
    to: usize,
    partition: Option<usize>,
}

/// An assignment of units to seats. The tables have a row per partition and a column per seat.
pub(super) struct Flow<'a> {
    seats: usize,
    places: Vec<Place>,
    weights: &'a [u32],
    share: Share,
    prices: Prices,
    /// `None` if the seat may not hold the partition.
    pub(super) grades: Vec<Option<Grade>>,
    pub(super) holders: Vec<Vec<usize>>,
    held: Vec<bool>,
    /// Number of a partition's units in each zone, and on each machine.
    in_zone: Vec<u16>,
    on_machine: Vec<u16>,
    /// Partitions of each seat.
    loads: Vec<Vec<usize>>,
    /// Cheapest way from each seat (row) to each other (column).
    arcs: Vec<Option<Arc>>,
}

impl<'a> Flow<'a> {
    pub(super) fn new(places: Vec<Place>, weights: &'a [u32], share: Share, prices: Prices) -> Self {
        let seats = places.len();
        Self {
            seats,
            places,
            weights,
            share,
            prices,
            grades: Vec::new(),
            holders: vec![Vec::new(); weights.len() / seats],
            held: vec![false; weights.len()],
            in_zone: vec![0; weights.len()],
            on_machine: vec![0; weights.len()],
            loads: vec![Vec::new(); seats],
            arcs: Vec::new(),
        }
    }

    /// Builds the initial arrangement with `units` per partition: existing holders are kept where possible, and the
    /// rest is assigned greedily.
    pub(super) fn start(&mut self, units: usize, kept: impl Fn(Grade) -> bool) {
        for partition in 0..self.holders.len() {
            for seat in 0..self.seats {
                if self.grades[partition * self.seats + seat].is_some_and(&kept) {
                    self.put(partition, seat);
                }
            }
        }
        for partition in 0..self.holders.len() {
            while self.holders[partition].len() > units {
                let worst = |&seat: &usize| (self.price_of_holding(partition, seat), self.weight(partition, seat));
                let Some(seat) = self.holders[partition].iter().copied().max_by_key(worst) else { break };
                self.remove(partition, seat);
            }
        }
        for partition in 0..self.holders.len() {
            while self.holders[partition].len() < units {
                let best = |&seat: &usize| (self.price_of_adding(partition, seat), self.weight(partition, seat));
                let Some(seat) = (0..self.seats).filter(|&seat| self.may_add(partition, seat)).min_by_key(best) else {
                    break;
                };
                self.put(partition, seat);
            }
        }
    }

    /// Cancels negative cycles until the arrangement is optimal. It terminates because each cycle lowers the cost.
    pub(super) fn improve(&mut self) {
        self.arcs = vec![None; self.seats * self.seats];
        for partition in 0..self.holders.len() {
            for holder in 0..self.holders[partition].len() {
                self.offer(partition, self.holders[partition][holder]);
            }
        }
        while let Some(cycle) = self.negative_cycle() {
            let cycle = self.simple(cycle);
            self.follow(&cycle);
        }
    }

    fn weight(&self, partition: usize, seat: usize) -> u32 {
        self.weights[partition * self.seats + seat]
    }

    fn load(&self, seat: usize) -> u32 {
        self.loads[seat].len() as u32
    }

    fn price(&self, partition: usize, seat: usize) -> Cost {
        self.grades[partition * self.seats + seat].map_or(CAP, |grade| self.prices[grade as usize])
    }

    /// Returns the price of the partition's units in a seat's zone and on its machine, for one more unit there.
    fn crowd(&self, partition: usize, seat: usize) -> Cost {
        let Place { zone, machine } = self.places[seat];
        let row = partition * self.seats;
        ZONE * Cost::from(self.in_zone[row + zone]) + MACHINE * Cost::from(self.on_machine[row + machine])
    }

    fn may_add(&self, partition: usize, seat: usize) -> bool {
        let cell = partition * self.seats + seat;
        self.grades[cell].is_some() && !self.held[cell]
    }

    fn price_of_holding(&self, partition: usize, seat: usize) -> Cost {
        let crowd = self.crowd(partition, seat) - ZONE - MACHINE;
        self.price(partition, seat) + crowd + self.share.price(self.load(seat))
    }

    fn price_of_adding(&self, partition: usize, seat: usize) -> Cost {
        self.price(partition, seat) + self.crowd(partition, seat) + self.share.price(self.load(seat) + 1)
    }

    /// Returns the cost of moving a unit between two seats, excluding the loads.
    fn price_of_shift(&self, partition: usize, from: usize, to: usize) -> Cost {
        let [old, new] = [self.places[from], self.places[to]];
        // The unit itself counts in the crowd that it leaves.
        let own = ZONE * Cost::from(old.zone != new.zone) + MACHINE * Cost::from(old.machine != new.machine);
        let crowd = self.crowd(partition, to) - self.crowd(partition, from) + own;
        self.price(partition, to) - self.price(partition, from) + crowd
    }

    fn put(&mut self, partition: usize, seat: usize) {
        self.holders[partition].push(seat);
        self.held[partition * self.seats + seat] = true;
        self.in_zone[partition * self.seats + self.places[seat].zone] += 1;
        self.on_machine[partition * self.seats + self.places[seat].machine] += 1;
        self.loads[seat].push(partition);
    }

    fn remove(&mut self, partition: usize, seat: usize) {
        self.holders[partition].retain(|&holder| holder != seat);
        self.held[partition * self.seats + seat] = false;
        self.in_zone[partition * self.seats + self.places[seat].zone] -= 1;
        self.on_machine[partition * self.seats + self.places[seat].machine] -= 1;
        self.loads[seat].retain(|&other| other != partition);
    }

    /// Adds the arcs by which a partition can move from the holder `from` to any other seat.
    fn offer(&mut self, partition: usize, from: usize) {
        for to in 0..self.seats {
            self.offer_one(partition, from, to);
        }
    }

    fn offer_one(&mut self, partition: usize, from: usize, to: usize) {
        if !self.may_add(partition, to) {
            return;
        }
        let arc = Arc { cost: self.price_of_shift(partition, from, to), weight: self.weight(partition, to), partition };
        let known = &mut self.arcs[from * self.seats + to];
        if known.is_none_or(|known| (arc.cost, arc.weight, arc.partition) < (known.cost, known.weight, known.partition))
        {
            *known = Some(arc);
        }
    }

    /// Moves the units of a cycle, and updates the affected arcs.
    fn follow(&mut self, cycle: &[Hop]) {
        let mut touched: Vec<(usize, usize)> = Vec::new();
        let hops = || cycle.iter().filter_map(|hop| hop.partition.map(|partition| (partition, hop.from, hop.to)));
        for (partition, from, to) in hops() {
            touched.extend(self.holders[partition].iter().map(|&holder| (partition, holder)));
            touched.push((partition, to));
            self.remove(partition, from);
            self.put(partition, to);
        }
        touched.sort_unstable();
        touched.dedup();
        for &(partition, seat) in &touched {
            for to in 0..self.seats {
                let cell = seat * self.seats + to;
                if self.arcs[cell].is_some_and(|arc| arc.partition == partition) {
                    self.arcs[cell] = None;
                    for index in 0..self.loads[seat].len() {
                        self.offer_one(self.loads[seat][index], seat, to);
                    }
                }
            }
            if self.held[partition * self.seats + seat] {
                self.offer(partition, seat);
            }
        }
    }

    /// Price of a hop, to or from the pool included.
    fn price_of_hop(&self, hop: &Hop) -> Cost {
        match hop.partition {
            Some(partition) => self.price_of_shift(partition, hop.from, hop.to),
            None if hop.from == self.seats => -self.share.price(self.load(hop.to)),
            None => self.share.price(self.load(hop.from) + 1),
        }
    }

    /// Reduces a cycle until no two of its hops cross. Otherwise its price need not be the sum of its hops, because two
    /// units could enter one zone or machine. Such a cycle splits into two, at least one of which is negative.
    fn simple(&self, mut cycle: Vec<Hop>) -> Vec<Hop> {
        while let Some((first, second)) = self.crossing(&cycle) {
            let joined = |from: usize, to: usize| Hop { from: cycle[from].from, to: cycle[to].to, ..cycle[first] };
            let mut inner = cycle[first + 1..second].to_vec();
            inner.push(joined(second, first));
            let mut outer = [&cycle[..first], &[joined(first, second)], &cycle[second + 1..]].concat();
            let price = |hops: &[Hop]| hops.iter().map(|hop| self.price_of_hop(hop)).sum::<Cost>();
            if price(&inner) < price(&outer) {
                outer = inner;
            }
            cycle = outer;
        }
        cycle
    }

    /// Finds two hops of one partition whose ways meet: both change the zone, or both change the machine and have a
    /// zone in common. Other hops can't interfere.
    fn crossing(&self, cycle: &[Hop]) -> Option<(usize, usize)> {
        let way = |hop: &Hop| {
            let partition = hop.partition?;
            let [from, to] = [self.places[hop.from], self.places[hop.to]];
            (from.machine != to.machine).then_some((partition, [from.zone, to.zone]))
        };
        (0..cycle.len()).find_map(|first| {
            let (partition, zones) = way(&cycle[first])?;
            let meets = |(other, [from, to]): (usize, [usize; 2])| {
                other == partition
                    && (zones[0] != zones[1] && from != to || zones.contains(&from) || zones.contains(&to))
            };
            Some((first, (first + 1..cycle.len()).find(|&second| way(&cycle[second]).is_some_and(meets))?))
        })
    }

    /// Finds a negative cycle with Bellman-Ford, starting from all nodes simultaneously. The pool is the last node.
    fn negative_cycle(&self) -> Option<Vec<Hop>> {
        let pool = self.seats;
        let mut distance: Vec<Cost> = vec![0; self.seats + 1];
        let mut before: Vec<Option<Hop>> = vec![None; self.seats + 1];
        let mut fresh: Vec<usize> = (0..=self.seats).collect();
        while !fresh.is_empty() {
            let mut changed = vec![false; self.seats + 1];
            for &from in &fresh {
                for to in 0..=self.seats {
                    let (cost, partition) = if from == pool || to == pool {
                        if from == to || from == pool && self.loads[to].is_empty() {
                            continue;
                        }
                        (self.price_of_hop(&Hop { from, to, partition: None }), None)
                    } else {
                        let Some(arc) = self.arcs[from * self.seats + to] else { continue };
                        (arc.cost, Some(arc.partition))
                    };
                    if distance[from] + cost < distance[to] {
                        distance[to] = distance[from] + cost;
                        before[to] = Some(Hop { from, to, partition });
                        changed[to] = true;
                    }
                }
            }
            fresh = (0..=self.seats).filter(|&node| changed[node]).collect();
            if let Some(cycle) = cycle_in(&before) {
                return Some(cycle);
            }
        }
        None
    }
}

/// Finds a cycle in the predecessor graph.
fn cycle_in(before: &[Option<Hop>]) -> Option<Vec<Hop>> {
    let mut walk = vec![usize::MAX; before.len()];
    for start in 0..before.len() {
        let mut node = start;
        while walk[node] == usize::MAX {
            walk[node] = start;
            let Some(hop) = before[node] else { break };
            node = hop.from;
        }
        if walk[node] == start
            && let Some(cycle) = cycle_through(before, node)
        {
            return Some(cycle);
        }
    }
    None
}

/// Returns the hops of the cycle through `node` in forward order, or `None` if the predecessors lead elsewhere.
fn cycle_through(before: &[Option<Hop>], node: usize) -> Option<Vec<Hop>> {
    let mut cycle = vec![before[node]?];
    while cycle.last()?.from != node {
        cycle.push(before[cycle.last()?.from]?);
    }
    cycle.reverse();
    Some(cycle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_units_of_a_partition_do_not_enter_a_zone_in_one_cycle() {
        let weights = vec![0; 3 * 4];
        let places = [(0, 0), (1, 1), (2, 2), (2, 3)].map(|(zone, machine)| Place { zone, machine });
        let mut flow = Flow::new(places.into(), &weights, Share::of(4, 4), COPIES);
        flow.grades = vec![Some(Grade::InSync); weights.len()];
        flow.grades[2 * 4] = Some(Grade::New);
        for (partition, seat) in [(0, 0), (0, 1), (1, 2), (2, 3)] {
            flow.put(partition, seat);
        }
        let hop = |from, to, partition| Hop { from, to, partition: Some(partition) };
        let cycle = vec![hop(0, 2, 0), hop(2, 1, 1), hop(1, 3, 0), hop(3, 0, 2)];
        assert_eq!(flow.crossing(&cycle), Some((0, 2)));
        let cycle = flow.simple(cycle);
        let hops: Vec<_> = cycle.iter().map(|hop| (hop.from, hop.to, hop.partition)).collect();
        assert_eq!(hops, [(2, 1, Some(1)), (1, 2, Some(0))], "the cheaper half");
    }
}

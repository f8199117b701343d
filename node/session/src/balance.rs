//! Rebalances client connections across nodes.
//!
//! Many clients pool their connections and connect through one address, which balances only new connections.
//!
//! A node that is cut off from its peers closes its connections, and accepts none until it can serve again.
//!
//! After a new node has started, nodes with more than their share close some connections, each together with the reply
//! to its next command (rule L3, closed connections). Rebalancing stops after a while, because clients that use one
//! node's address always return to it. Only connections of libraries known to reconnect without an error are closed.
//!
//! With a [`TrafficDistribution`], the address prefers the nodes in the client's *locality*: its zone or its machine.
//! A closed connection then returns to the same locality, so shares are computed within each locality. But while a
//! locality has no node, its clients fall back to the others, and would stay there. A node can't tell where a client
//! is, so when that locality has a node again, it closes all connections that were opened meanwhile. Example: the only
//! node of zone a restarts from 10:00 to 10:01. The nodes of b and c then close the connections of that minute. The
//! replacements are younger, so no client reconnects twice.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use mizuya_cluster::{ClientConnections, MemberConnections};
use mizuya_settings::TrafficDistribution;
use mizuya_store::clock::Millis;

use crate::port::Port;

/// The interval of [`Balancer::check`].
pub const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The localities are observed after this many checks, 1 s.
const CHECKS_PER_OBSERVATION: u64 = 5;
/// The connections are counted again after this many checks, 10 s: clients need a moment to connect again.
const CHECKS_PER_COUNT: u64 = 50;
/// The uptime, in milliseconds, during which a new node attracts connections. A younger node may not receive traffic
/// yet.
const NEW: Range<u64> = 10_000..120_000;
/// A node with fewer connections keeps them all. Their number says little about its load.
const MIN_CONNECTIONS: u64 = 8;
/// Milliseconds by which the load balancer may notice the loss of a node sooner than its peers do.
const DETECTION_MARGIN: u64 = 5_000;
/// Milliseconds after which a locality without nodes is forgotten. If it returns, it counts as new.
const FORGET_AFTER: u64 = 3_600_000;

/// Decides which connections to close.
#[derive(Default)]
pub struct Balancer {
    checks: u64,
    localities: Localities,
}

impl Balancer {
    /// Call this every [`CHECK_EVERY`].
    pub fn check(&mut self, port: &Port) {
        let Self { checks, localities } = self;
        let Port { backend, clients, access, .. } = port;
        let node = backend.node();
        *checks += 1;
        if port.admits() && port.is_cut_off() {
            tracing::warn!(
                "cut off from the other nodes: closing client connections so that clients can reconnect to another node"
            );
            port.drain();
        }
        if *checks % CHECKS_PER_OBSERVATION != 0 {
            return;
        }
        let now = backend.clock().now;
        let distribution = access.connections.settings().traffic_distribution;
        match distribution {
            Some(distribution) => localities.observe(&node.reports().client_connections(now), distribution, now),
            None => *localities = Localities::default(),
        }
        if *checks % CHECKS_PER_COUNT == 0 {
            let excess = excess(&node.reports().client_connections(now), distribution, now);
            let connections = clients.move_away(excess, |opened| localities.may_be_fallback(opened, now), now);
            if connections > 0 {
                tracing::info!(
                    connections,
                    "rebalancing: closing client connections so that a new node gets its share"
                );
            }
        }
    }
}

/// Returns a member's zone or machine. If that is unknown, the member is a locality of its own.
fn locality(member: &MemberConnections, distribution: TrafficDistribution) -> &str {
    let known = match distribution {
        TrafficDistribution::SameZone => &member.zone,
        TrafficDistribution::SameMachine => &member.machine,
    };
    if known.is_empty() { &member.name } else { known }
}

/// Returns this node's connections beyond its share, if the excess is significant and another node is new. Only nodes
/// that can get this node's clients count.
fn excess(connections: &ClientConnections, distribution: Option<TrafficDistribution>, now: Millis) -> usize {
    let ClientConnections { own, others } = connections;
    let shares_clients =
        |other: &&MemberConnections| distribution.is_none_or(|it| locality(other, it) == locality(own, it));
    let others = || others.iter().filter(shares_clients);
    if !others().any(|other| NEW.contains(&now.since(other.since))) {
        return 0;
    }
    let all = own.count + others().map(|other| other.count).sum::<u64>();
    let share = all.div_ceil(others().count() as u64 + 1);
    let is_much = own.count >= MIN_CONNECTIONS && own.count > share + share / 5 + 1;
    if is_much { (own.count - share) as usize } else { 0 }
}

/// When each of the other localities last had no node.
#[derive(Default)]
struct Localities {
    others: BTreeMap<String, Locality>,
    observed: Millis,
}

struct Locality {
    /// The last observation at which it had a node.
    last_seen: Millis,
    /// The start of its last time without a node.
    lost: Millis,
    /// The end of that time.
    returned: Millis,
}

impl Localities {
    fn observe(&mut self, connections: &ClientConnections, distribution: TrafficDistribution, now: Millis) {
        let own = locality(&connections.own, distribution);
        let mut oldest_nodes = BTreeMap::new();
        for other in connections.others.iter().filter(|other| locality(other, distribution) != own) {
            let since = oldest_nodes.entry(locality(other, distribution)).or_insert(other.since);
            *since = other.since.min(*since);
        }
        for (name, since) in oldest_nodes {
            let Some(known) = self.others.get_mut(name) else {
                self.others.insert(name.to_owned(), Locality { last_seen: now, lost: Millis(0), returned: now });
                continue;
            };
            // A node may also restart between two observations.
            if known.last_seen < self.observed || known.last_seen < since {
                // Connections of the previous absence may still be waiting to be closed.
                if known.last_seen.since(known.returned) >= NEW.end {
                    known.lost = Millis(known.last_seen.0.saturating_sub(DETECTION_MARGIN));
                }
                known.returned = now;
            }
            known.last_seen = now;
        }
        self.others.retain(|_, known| now.since(known.last_seen) < FORGET_AFTER);
        self.observed = now;
    }

    /// Whether a connection that was opened at this time may come from a locality that has a node again.
    fn may_be_fallback(&self, opened: Millis, now: Millis) -> bool {
        self.others.values().any(|other| {
            let has_returned = other.last_seen == self.observed && NEW.contains(&now.since(other.returned));
            has_returned && opened >= other.lost && opened.since(other.returned) < NEW.start
        })
    }
}

#[cfg(test)]
mod tests {
    use TrafficDistribution::{SameMachine, SameZone};

    use super::*;

    fn at(seconds: u64) -> Millis {
        Millis(seconds * 1000)
    }

    /// A node in `zone`, on a machine of its own, that started at this second.
    fn node(zone: &str, count: u64, started: u64) -> MemberConnections {
        MemberConnections { zone: zone.to_owned(), count, since: at(started), ..MemberConnections::default() }
    }

    /// The first node is this one.
    fn cluster(mut nodes: Vec<MemberConnections>) -> ClientConnections {
        for (index, node) in nodes.iter_mut().enumerate() {
            node.name = format!("node-{index}");
            node.machine = format!("machine-{index}");
        }
        ClientConnections { own: nodes.remove(0), others: nodes }
    }

    #[test]
    fn only_a_new_node_attracts_connections_and_only_from_those_with_many() {
        let old = |count| node("", count, 0);
        let new = |count| node("", count, 570);
        let cases = [
            ("a new node has none", vec![old(15), old(15), new(0)], 5),
            ("it gets no connections yet", vec![old(15), old(15), node("", 0, 595)], 0),
            ("clients have chosen this node", vec![old(30), old(0), old(0)], 0),
            ("about equal", vec![old(12), old(10), new(9)], 0),
            ("a few connections", vec![old(7), new(0), new(0)], 0),
            ("alone", vec![old(10)], 0),
        ];
        for (case, nodes, expected) in cases {
            assert_eq!(excess(&cluster(nodes), None, at(600)), expected, "{case}");
        }
    }

    #[test]
    fn with_a_traffic_distribution_only_nodes_of_the_same_locality_share_connections() {
        let cases = [
            ("no preference", None, ["a", "b", "c"], 20),
            ("the new node is in this zone", Some(SameZone), ["a", "b", "a"], 15),
            ("the new node is in another zone", Some(SameZone), ["a", "a", "b"], 0),
            ("the zones are unknown", Some(SameZone), ["", "", ""], 0),
            ("the new node is on another machine", Some(SameMachine), ["a", "a", "a"], 0),
        ];
        for (case, distribution, [own, old, new], expected) in cases {
            let nodes = vec![node(own, 30, 0), node(old, 0, 0), node(new, 0, 570)];
            assert_eq!(excess(&cluster(nodes), distribution, at(600)), expected, "{case}");
        }
    }

    /// Observes the other nodes each second until `now`. Returns the first and the last opening time, in seconds, of
    /// the connections that a node in zone a then closes.
    fn closed_at(now: u64, others: impl Fn(u64) -> Vec<MemberConnections>) -> Option<(u64, u64)> {
        let mut localities = Localities::default();
        for second in 1..=now {
            localities.observe(&cluster([vec![node("a", 0, 0)], others(second)].concat()), SameZone, at(second));
        }
        let closed = || (0..=now).filter(|opened| localities.may_be_fallback(at(*opened), at(now)));
        closed().min().zip(closed().max())
    }

    #[test]
    fn connections_that_were_opened_while_a_zone_had_no_node_are_closed_once() {
        let restart = |second| match second {
            ..=500 => vec![node("b", 0, 0)],
            501..530 => vec![],
            _ => vec![node("b", 0, 530)],
        };
        assert_eq!(closed_at(520, restart), None, "they would come back");
        assert_eq!(closed_at(535, restart), None, "the node may not receive traffic yet");
        assert_eq!(closed_at(540, restart), Some((495, 539)));
        assert_eq!(closed_at(600, restart), Some((495, 539)), "their replacements stay");
        assert_eq!(closed_at(650, restart), None);

        let quick_restart = |second| vec![node("b", 0, if second < 500 { 0 } else { 500 })];
        assert_eq!(closed_at(520, quick_restart), Some((494, 509)));
        let cut_off = |second| if (501..530).contains(&second) { vec![] } else { vec![node("b", 0, 0)] };
        assert_eq!(closed_at(540, cut_off), Some((495, 539)));
        let twice = |second| if (533..560).contains(&second) { vec![] } else { restart(second) };
        assert_eq!(closed_at(550, twice), None);
        assert_eq!(closed_at(570, twice), Some((495, 569)));
        let new_zone = |second| if second < 500 { vec![] } else { vec![node("b", 0, 500)] };
        assert_eq!(closed_at(520, new_zone), Some((0, 509)));
        let with_a_second_node = |second| [restart(second), vec![node("b", 0, 0)]].concat();
        assert_eq!(closed_at(540, with_a_second_node), None);
    }
}

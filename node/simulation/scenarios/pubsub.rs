//! Subscribers see one order, and lose their connection if they may have missed a message (rules E1 to E6, events; P1
//! to P6, pub/sub).

use bytes::Bytes;
use mizuya_cluster::{
    membership::member::{Intent, MemberState},
    replica::FREEZE,
};
use mizuya_store::{partition::Partition, resp::Reply};

use crate::{
    cluster::Cluster,
    histories::{check_with, play_suite},
    nodes::host_of,
    spec::{ClusterSpec, FaultModel},
    workload::pubsub::{PubSub, Subscriber},
    world::Cut,
};

impl Cluster {
    /// Three nodes that publish, each with a subscriber.
    fn subscribed(seed: u64) -> Self {
        let mut cluster = Self::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.start_pubsub();
        cluster.run_for(500);
        assert!(cluster.pubsub().subscribers.iter().all(|subscriber| !subscriber.received.is_empty()));
        cluster
    }

    /// Cuts the link between the two nodes that don't coordinate. Returns them, and the third node.
    fn cut_link(&mut self) -> [usize; 3] {
        let third = self.nodes.coordinator().unwrap();
        let [one, other] = [1, 2].map(|offset| (third + offset) % 3);
        self.cut_link_between(one, other);
        [one, other, third]
    }

    pub(super) fn cut_link_between(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.world.network.block(from, to, Cut::Everything);
            self.break_stream(from, to);
        }
        self.run_for(3000);
    }

    fn pubsub(&self) -> &PubSub {
        self.pubsub.as_ref().expect("pub/sub has started")
    }

    fn first_subscriber(&self, host: usize) -> &Subscriber {
        self.pubsub().subscribers.iter().find(|subscriber| subscriber.host == host).expect("a subscriber")
    }

    fn count_received(&self, host: usize, payload: &str) -> usize {
        self.first_subscriber(host).received.iter().filter(|received| *received == payload).count()
    }

    #[track_caller]
    fn check_without_gaps(&mut self) {
        self.check_subscribers();
        self.check();
        assert!(self.pubsub().subscribers.iter().all(|subscriber| !subscriber.is_closed), "{}", self.trace());
    }

    #[track_caller]
    fn assert_closed(&self, host: usize) {
        assert!(self.first_subscriber(host).is_closed, "{}", self.trace());
    }
}

#[test]
fn no_history_lets_a_connected_subscriber_miss_a_message() {
    play_suite(100, |seed| {
        check_with(seed, |cluster| {
            // The `Unlimited` and `SplitBrain` models allow two clusters to exist at the same time.
            if !matches!(cluster.fault_model, FaultModel::Unlimited | FaultModel::SplitBrain) {
                cluster.start_pubsub();
            }
        });
    });
}

#[test]
fn a_subscription_is_answered_when_all_nodes_know_it() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 1);
    cluster.world.network.extra_delay[0][1] = 200;
    cluster.start_pubsub();
    cluster.run_for(1000);
    cluster.world.network.extra_delay[0][1] = 0;
    cluster.check_without_gaps();
}

#[test]
fn a_roll_makes_no_gap_for_the_subscribers_of_other_nodes() {
    for seed in 0..10 {
        let mut cluster = Cluster::subscribed(seed);
        for host in 0..3 {
            cluster.begin_leave(host, Intent::Restart);
            cluster.wait_until_handed_over(host);
            cluster.leave_topology(host);
            // A crash loses frames in flight, whereas the kernel still delivers those of a process that exits.
            cluster.run_for(300);
            cluster.crash(host);
            cluster.wait_until_healthy();
            cluster.run_for(500);
        }
        cluster.check_without_gaps();
        assert_eq!(cluster.pubsub().subscribers.len(), 6);
    }
}

#[test]
fn subscribers_are_closed_when_a_member_is_declared_down() {
    let mut cluster = Cluster::subscribed(2);
    cluster.faults.absent.insert(1);
    cluster.crash(1);
    cluster.wait_until("the node is down", |c| c.nodes.state(1) == Some(MemberState::Down));
    cluster.run_for(200);
    cluster.assert_closed(0);
    cluster.assert_closed(2);
    cluster.faults.absent.clear();
    cluster.wait_until_healthy();
    cluster.check_subscribers();
    cluster.check();
}

#[test]
fn a_subscriber_is_closed_as_soon_as_a_stream_to_its_node_ends() {
    let mut cluster = Cluster::subscribed(3);
    cluster.break_stream(1, 0);
    cluster.world.network.block(1, 0, Cut::Streams);
    cluster.run_for(100);
    cluster.assert_closed(0);
    assert!(!cluster.first_subscriber(2).is_closed);
}

#[test]
fn subscribers_on_both_sides_of_a_cut_link_get_every_message_through_a_relay() {
    for seed in 0..4 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        let [one, other, _] = cluster.cut_link();
        cluster.start_pubsub();
        cluster.run_for(4000);
        cluster.check_subscribers();
        for host in [one, other] {
            let subscriber = cluster.first_subscriber(host);
            let is_served = subscriber.confirmed.is_some() && !subscriber.is_closed;
            assert!(is_served && !subscriber.received.is_empty(), "seed {seed}: {}", cluster.trace());
        }
    }
}

#[test]
fn a_subscriber_is_closed_when_its_relay_stops_passing_events_on() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 8);
    let [one, other, relay] = cluster.cut_link();
    cluster.start_pubsub();
    cluster.run_for(4000);
    assert!(cluster.first_subscriber(one).confirmed.is_some() && !cluster.first_subscriber(one).is_closed);
    // Only data is held up, so every member keeps its lease, and no stream ends.
    cluster.world.network.bytes_per_ms[other][relay] = 1;
    let channels = cluster.pubsub().channels.clone();
    for channel in channels {
        cluster.execute(other, &["SET".into(), channel, vec![b'x'; 20_000].into()]);
    }
    cluster.run_for(1000);
    cluster.assert_closed(one);
}

#[test]
fn a_script_whose_message_is_refused_has_written_nothing() {
    let mut cluster = Cluster::subscribed(9);
    cluster.pubsub.as_mut().unwrap().is_publishing = false;
    cluster.run_for(200);
    let topology = cluster.nodes.topology().unwrap();
    let primary = topology.assignment(Partition(0)).primary().unwrap();
    let host = host_of(&topology.member(primary).unwrap().name);
    let key = cluster.pubsub().channels[0].clone();
    let is_local = |partition: &u16| topology.assignment(Partition(*partition)).primary() == Some(primary);
    let other_key = cluster.pubsub().channels[usize::from((1..6).find(is_local).unwrap())].clone();
    let script = "redis.call('INCR', KEYS[1]) redis.call('EXISTS', ARGV[1]) \
        redis.call('PUBLISH', KEYS[1], ('x'):rep(2^20))";
    cluster.begin(host, &[Bytes::from("EVAL"), script.into(), "1".into(), "warm".into(), "warm".into()]);
    cluster.run_for(200);
    // The other members report too late that they have delivered these messages.
    for other in (0..3).filter(|other| *other != host) {
        cluster.world.network.extra_delay[other][host] = 50;
    }
    for second_key in [key.clone(), other_key] {
        for _ in 0..6 {
            cluster.execute(host, &["PUBLISH".into(), key.clone(), vec![b'x'; 1 << 20].into()]);
        }
        cluster.answers.clear();
        cluster.begin(host, &[Bytes::from("EVAL"), script.into(), "1".into(), key.clone(), second_key]);
        cluster.wait_until("the script has failed", |c| c.answers.iter().any(Reply::is_error));
        assert!(cluster.answers.drain(..).filter(Reply::is_error).all(|error| error.promises_no_effect()));
        cluster.run_for(1500);
        assert_eq!(cluster.execute(host, &["GET".into(), key.clone()]), Some(Reply::Nil));
    }
}

#[test]
fn a_subscriber_is_closed_when_its_node_is_cut_off() {
    let mut cluster = Cluster::subscribed(4);
    for other in [1, 2] {
        cluster.world.network.block(other, 0, Cut::Everything);
        cluster.world.network.block(0, other, Cut::Everything);
    }
    cluster.wait_until("the lease has ended", |c| !c.nodes.node(0).unwrap().has_lease(c.clock(0).now));
    cluster.run_for(100);
    cluster.assert_closed(0);
}

/// With the shorter delay, the new primary learns of the subscriber before any timeout closes the connection.
#[test]
fn a_subscriber_is_closed_if_a_new_primary_did_not_know_of_it() {
    for delay_ms in [450, 900] {
        let mut cluster = Cluster::subscribed(5);
        let host = (cluster.nodes.coordinator().unwrap() + 1) % 3;
        cluster.world.network.extra_delay[host][3] = delay_ms;
        cluster.faults.expect(3);
        cluster.start(3);
        cluster.wait_until("the new node is a primary", |c| c.nodes.primaries(3) > 0);
        cluster.world.network.extra_delay[host][3] = 0;
        cluster.run_for(1500);
        cluster.assert_closed(host);
        cluster.check_subscribers();
        cluster.check();
    }
}

#[test]
fn a_message_waits_for_earlier_writes_and_is_not_dropped_silently() {
    let mut cluster = Cluster::subscribed(6);
    cluster.pubsub.as_mut().unwrap().is_publishing = false;
    let topology = cluster.nodes.topology().unwrap();
    let host = |partition: u16, copy: usize| {
        host_of(&topology.member(topology.assignment(Partition(partition)).copies[copy].member).unwrap().name)
    };
    // The coordinator is the third node, so that the handover doesn't depend on the slow link.
    let third = cluster.nodes.coordinator().unwrap();
    let partition = (0..6).find(|partition| host(*partition, 0) != third && host(*partition, 1) != third).unwrap();
    let primary = host(partition, 0);
    let channel = cluster.pubsub().channels[usize::from(partition)].clone();
    cluster.world.network.extra_delay[host(partition, 1)][primary] = FREEZE.as_millis() as u64 + 300;
    cluster.execute(primary, &["SET".into(), channel.clone(), "new".into()]);
    cluster.execute(primary, &["PUBLISH".into(), channel, "changed".into()]);
    cluster.begin_leave(primary, Intent::Restart);
    cluster.run_for(100);
    assert_eq!(cluster.count_received(third, "changed"), 0, "the write may still be lost");
    cluster.wait_until_handed_over(primary);
    cluster.run_for(200);
    assert_eq!(cluster.count_received(third, "changed"), 0, "the primary has handed over without a confirmation");
    cluster.assert_closed(third);
}

#[test]
fn a_script_that_is_undone_and_runs_again_publishes_once() {
    let mut cluster = Cluster::subscribed(7);
    let channels = cluster.pubsub().channels.clone();
    let script = "local n = redis.call('PUBLISH', ARGV[1], 'once') redis.call('INCR', KEYS[1]) redis.call('INCR', ARGV[2]) return n";
    let [key, channel, other_key] = [0, 1, 2].map(|index| channels[index].clone());
    cluster.begin(0, &[Bytes::from("EVAL"), script.into(), "1".into(), key, channel, other_key]);
    cluster.run_for(500);
    assert_eq!(cluster.answers, [Reply::Integer(3)]);
    assert_eq!([0, 1, 2].map(|host| cluster.count_received(host, "once")), [1; 3]);
}

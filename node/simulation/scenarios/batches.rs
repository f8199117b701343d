//! Batches of forwarded commands that are interrupted half-way (rule F4, batches).

use mizuya_store::{partition::partition_of, resp::Reply};

use super::{failures::hosts_of, isolation::cluster_with_keys, transactions::words};
use crate::{
    cluster::{Caller, Cluster},
    spec::ClusterSpec,
    world::{Cut, PARTITIONS},
};

impl Cluster {
    /// Sends these commands to a node in one write. Their replies go to [`Cluster::answers`].
    fn begin_batch(&mut self, host: usize, commands: &[String]) {
        let commands: Vec<_> = commands.iter().map(|text| words(text)).collect();
        self.call(host, Caller::Scenario, &commands.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
}

/// A fourth node takes over some partitions of a primary, so a batch meets partitions that stay and partitions that
/// move.
#[test]
fn a_batch_that_meets_a_moving_partition_executes_each_command_once_and_in_order() {
    let keys: Vec<String> = (0..24).map(|number| format!("key{number}")).collect();
    for seed in 1316..1328 {
        let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, seed);
        cluster.start(3);
        let mut expected = String::new();
        let is_on_new_node = |cluster: &Cluster, key: &String| {
            hosts_of(cluster, partition_of(key.as_bytes(), PARTITIONS).index()).0 == 3
        };
        while !(cluster.is_healthy() && keys.iter().any(|key| is_on_new_node(&cluster, key))) {
            assert!(expected.len() < 10_000, "seed {seed}: nothing has moved");
            let append = |letter| keys.iter().map(move |key| format!("APPEND {key} {letter}"));
            let commands: Vec<String> = append('a').chain(append('b')).collect();
            cluster.begin_batch(0, &commands);
            let replies = cluster.run_until_answers(commands.len());
            assert!(!replies.iter().any(Reply::is_error), "seed {seed}: {replies:?}");
            expected.push_str("ab");
        }
        for key in &keys {
            assert_eq!(cluster.ask(0, &format!("GET {key}")), Reply::text(&expected), "seed {seed}: {key}");
        }
    }
}

/// The reads are answered immediately and the writes after their replication, so the stream may lose any part of the
/// replies.
#[test]
fn a_batch_whose_stream_breaks_repeats_only_reads_that_no_write_has_followed() {
    let mut unknown_reads = 0;
    for seed in 1310..1350 {
        let (mut cluster, [_, key, _]) = cluster_with_keys(seed);
        cluster.ask(1, &format!("MSET {key} old {{{key}}}other last"));
        let commands =
            [format!("GET {key}"), format!("SET {key} new"), format!("INCR {{{key}}}n"), format!("GET {{{key}}}other")];
        cluster.begin_batch(0, &commands);
        cluster.run_for(seed % 10);
        cluster.break_stream(1, 0);
        let replies = cluster.run_until_answers(commands.len());
        assert!(!replies.contains(&Reply::text("new")), "seed {seed}: {replies:?}");
        assert!(replies.contains(&Reply::text("last")), "seed {seed}: {replies:?}");
        assert!(replies.iter().all(|reply| !reply.is_error() || reply.starts_with("OUTCOMEUNKNOWN")), "{replies:?}");
        unknown_reads += usize::from(!replies.contains(&Reply::text("old")));
        cluster.run_for(1000);
        assert_eq!(cluster.ask(1, &format!("GET {{{key}}}n")), Reply::text("1"), "seed {seed}");
    }
    assert!(unknown_reads > 0, "no reply was lost");
}

#[test]
fn a_batch_waits_for_an_earlier_command_that_is_being_relayed() {
    let (mut cluster, [_, key, _]) = cluster_with_keys(1360);
    cluster.world.network.block(0, 1, Cut::Streams);
    cluster.break_stream(0, 1);
    cluster.run_for(250);
    cluster.world.network.extra_delay[0][2] = 600;
    cluster.begin_batch(0, &[format!("APPEND {key} a")]);
    cluster.unblock(0, 1, Cut::Streams);
    cluster.run_for(500);
    cluster.begin_batch(0, &[format!("APPEND {key} b")]);
    cluster.run_until_answers(2);
    assert_eq!(cluster.ask(1, &format!("GET {key}")), Reply::text("ab"));
}

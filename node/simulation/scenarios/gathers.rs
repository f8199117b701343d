//! Reads that take one request for each member (rule F6, gathered reads).

use bytes::BytesMut;
use mizuya_limits::Allowance;
use mizuya_settings::Isolation;
use mizuya_store::resp::Reply;

use super::isolation::{cluster_with_keys, with_keys};
use crate::{
    cluster::Cluster,
    spec::ClusterSpec,
    workload::resp::{encode, take_reply},
};

impl Cluster {
    /// Sends commands as client libraries do, because an inline command is never gathered with later ones.
    fn send_commands(&mut self, socket: u64, lines: &str) {
        let mut bytes = BytesMut::new();
        lines.lines().for_each(|line| encode(&line.split(' ').collect::<Vec<_>>(), &mut bytes));
        self.send_bytes(socket, &bytes);
    }

    fn ask_together(&mut self, lines: &str) -> Vec<Reply> {
        let socket = self.open_socket(0, usize::MAX);
        self.send_commands(socket, lines);
        self.replies(socket, lines.lines().count())
    }
}

#[test]
fn a_long_pipeline_of_reads_takes_one_request_for_each_other_member() {
    let mut cluster = Cluster::healthy(ClusterSpec::THREE_NODES, 1);
    let keys: Vec<_> = (0..50).map(|number| format!("key{number}")).collect();
    for key in &keys {
        cluster.ask(1, &format!("SET {key} {key}"));
    }
    let gets: Vec<_> = keys.iter().map(|key| format!("GET {key}")).collect();
    let replies = cluster.ask_together(&format!("{}\nMGET {} missing", gets.join("\n"), keys.join(" ")));
    let values: Vec<_> = keys.iter().map(|key| Reply::text(key)).collect();
    assert_eq!(replies[..keys.len()], values);
    assert_eq!(replies[keys.len()], Reply::Array([values, vec![Reply::Nil]].concat()));
    let statistics = &cluster.world.statistics;
    assert_eq!((statistics.key_lists, statistics.batched_commands), (2, 0));
}

#[test]
fn after_a_declined_list_the_commands_are_repeated_and_the_next_gather_is_skipped() {
    let spec = ClusterSpec { total_reply_credit: 64, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [own, long, hash]) = with_keys(Cluster::seeded(spec, 2));
    cluster.pipeline(0, &format!("SET {own} a\nSET {long} {}\nHSET {hash} field value", "v".repeat(1000)));
    for lists in [2, 2, 4] {
        let replies = cluster.ask_together(&format!("GET {long}\nGET {hash}\nMGET {hash} {own}"));
        assert_eq!(replies[0], Reply::text(&"v".repeat(1000)));
        assert!(replies[1].starts_with("WRONGTYPE"), "{replies:?}");
        assert_eq!(replies[2], Reply::Array(vec![Reply::Nil, Reply::text("a")]));
        assert_eq!(cluster.world.statistics.key_lists, lists);
    }
}

/// Returns a cluster in which one node has no room for new work, and an `MGET` for which the first node copies 4 MB.
fn without_room(host: usize) -> (Cluster, String) {
    let spec = ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [own, ..]) = with_keys(Cluster::seeded(spec, 4));
    cluster.ask(0, &format!("SETRANGE {own} 4000 x"));
    cluster.nodes.node(host).unwrap().memory().room().set(Allowance { new_work: 0, ..Allowance::UNLIMITED });
    (cluster, format!("MGET {}", [own.as_str(); 1000].join(" ")))
}

/// Sends a command from a client that doesn't read, and whose socket takes 64 KiB.
fn send_and_stall(cluster: &mut Cluster, host: usize, command: &str) -> u64 {
    let socket = cluster.open_socket(host, 64 << 10);
    cluster.send_commands(socket, command);
    cluster.run_for(300);
    socket
}

/// Rule M1, long replies. It makes no difference which member holds the reply.
#[test]
fn without_room_long_reads_wait_in_turn_until_an_unread_reply_is_gone() {
    for host in [0, 1] {
        let (mut cluster, mget) = without_room(host);
        let modest = format!("MGET {}", ["missing"; 20].join(" "));
        let commands = [&mget, &mget, &mget, &modest, "EVAL return(1) 0"];
        let sockets = commands.map(|command| send_and_stall(&mut cluster, host, command));
        let mut have_begun = [false; 5];
        let mut observe = |cluster: &mut Cluster| {
            cluster.run_for(300);
            std::iter::zip(&mut have_begun, sockets)
                .filter(|(has_begun, _)| !**has_begun)
                .for_each(|(has_begun, socket)| *has_begun = !cluster.read_bytes(socket).is_empty());
            have_begun
        };
        assert_eq!(observe(&mut cluster), [true, false, false, true, true]);
        cluster.close_socket(sockets[0]);
        assert_eq!(observe(&mut cluster), [true, true, false, true, true]);
    }
}

/// Rule M1, long replies; rule C9, closed sockets.
#[test]
fn a_long_read_leaves_the_line_when_its_client_closes_and_a_write_behind_it_is_executed() {
    let (mut cluster, mget) = without_room(0);
    send_and_stall(&mut cluster, 0, &mget);
    let socket = cluster.open_socket(0, 64 << 10);
    cluster.send_commands(socket, &format!("{mget}\nSET written 1"));
    cluster.run_for(5);
    cluster.close_socket(socket);
    cluster.run_for(600);
    assert_eq!(cluster.ask(0, "GET written"), Reply::text("1"));
}

/// Rule M7, room.
#[test]
fn without_room_a_short_command_that_has_arrived_does_not_wait_for_stalled_ones() {
    let (mut cluster, _) = without_room(0);
    let value = "v".repeat(20_000);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$20000\r\n{value}\r\n");
    let sockets = [10_000, 10_000, set.len()].map(|bytes| {
        let socket = cluster.open_socket(0, usize::MAX);
        cluster.send_bytes(socket, &set.as_bytes()[..bytes]);
        cluster.run_for(100);
        socket
    });
    assert_eq!(cluster.read_bytes(sockets[2]), &b"+OK\r\n"[..]);
}

#[test]
fn while_unread_replies_fill_their_account_a_node_gathers_no_long_list_of_its_own() {
    let spec = ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [own, other, _]) = with_keys(Cluster::seeded(spec, 4));
    cluster.ask(0, &format!("SETRANGE {own} 3000 x"));
    let mget = format!("MGET {} {other}", [own.as_str(); 40].join(" "));
    let gathered = cluster.ask_together(&mget);
    assert_eq!(cluster.world.statistics.key_lists, 1);

    let stalled = cluster.open_socket(0, 1);
    cluster.send_commands(stalled, &format!("GET {own}\n").repeat(2000));
    cluster.run_for(100);
    assert_eq!(cluster.ask_together(&mget), gathered);
    assert_eq!(cluster.world.statistics.key_lists, 1);
}

#[test]
fn a_read_that_is_repeated_does_not_see_a_later_write_of_its_connection() {
    for seed in 10..20 {
        let (mut cluster, [own, one, other]) = cluster_with_keys(seed);
        cluster.ask(0, &format!("MSET {own} old {one} old {other} old"));
        let socket = cluster.open_socket(0, usize::MAX);
        cluster.world.network.extra_delay[1][0] += 30;
        cluster.send_commands(socket, &format!("MGET {own} {one} {other} {own}"));
        cluster.run_for(10);
        cluster.send_commands(socket, &format!("MSET {own} new {other} new"));
        cluster.run_for(seed - 5);
        cluster.break_stream(1, 0);
        assert_eq!(cluster.replies(socket, 2), [Reply::Array(vec![Reply::text("old"); 4]), Reply::OK], "seed {seed}");
    }
}

#[test]
fn with_strict_an_mget_that_sees_a_write_also_sees_the_write_before_it() {
    let mut cluster = Cluster::seeded(ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES }, 5);
    cluster.isolation = Isolation::Strict;
    cluster.wait_until_healthy();
    let (mut cluster, [first, second, _]) = with_keys(cluster);
    cluster.ask(0, &format!("MSET {first} old {second} old"));
    cluster.world.network.extra_delay[0][1] += 80;
    let reader = cluster.open_socket(0, usize::MAX);
    cluster.send_commands(reader, &format!("MGET {first} {second} {first} {second}"));
    cluster.run_for(10);
    cluster.ask(2, &format!("SET {first} new"));
    cluster.ask(2, &format!("SET {second} new"));
    let possible = [["old", "old"], ["new", "old"], ["new", "new"]];
    let possible = possible.map(|values| Reply::Array(values.repeat(2).into_iter().map(Reply::text).collect()));
    let replies = cluster.replies(reader, 1);
    assert!(possible.contains(&replies[0]), "{replies:?}");
}

#[test]
fn a_paused_member_delays_the_keys_of_others_only_briefly() {
    let (mut cluster, [own, paused, other]) = cluster_with_keys(3);
    cluster.pause(1, 600);
    let socket = cluster.open_socket(0, usize::MAX);
    cluster.send_commands(socket, &format!("GET {own}\nGET {other}\nGET {own}\nGET {paused}"));
    cluster.run_for(300);
    let mut received = cluster.read_bytes(socket);
    assert_eq!(std::iter::from_fn(|| take_reply(&mut received)).count(), 3);
    assert_eq!(cluster.replies(socket, 1), [Reply::Nil]);
}

//! More slow commands than a node can run (rule M6, slow lane), and longer ones than it has room for (rule M7, room).

use mizuya_cluster::Shedding;
use mizuya_limits::Allowance;
use mizuya_store::{partition::partition_of, resp::Reply};
use mizuya_wire::Reason;

use super::{
    failures::hosts_of,
    isolation::{cluster_with_keys, with_keys},
};
use crate::{cluster::Cluster, spec::ClusterSpec, world::PARTITIONS};

/// How long a slow command keeps its thread.
const SLOW_MILLIS: u64 = 200;

/// A cluster with a large set on host 0.
struct SlowSet {
    cluster: Cluster,
    key: String,
}

impl SlowSet {
    fn new(seed: u64) -> Self {
        let (mut cluster, [key, ..]) = cluster_with_keys(seed);
        let members: Vec<_> = (0..2000).map(|member| member.to_string()).collect();
        assert_eq!(cluster.ask(0, &format!("SADD {key} {}", members.join(" "))), Reply::Integer(2000));
        assert_eq!(cluster.ask(0, &format!("SADD {{{key}}}other x")), Reply::Integer(1));
        cluster.slow_work_millis = SLOW_MILLIS;
        Self { cluster, key }
    }

    fn many_times(&self) -> String {
        vec![self.key.as_str(); 100].join(" ")
    }

    /// Returns a command whose reply is 0.
    fn read(&self) -> String {
        format!("SINTERCARD 101 {{{}}}other {}", self.key, self.many_times())
    }

    /// Returns a command that creates a key.
    fn write(&self, name: &str) -> String {
        format!("SDIFFSTORE {{{0}}}{name} {{{0}}}other {1}", self.key, self.many_times())
    }

    /// Sends a slow read on each of many connections, through all hosts.
    fn crowd(&mut self, clients: usize) -> Vec<u64> {
        let read = self.read();
        let sockets = (0..clients).map(|client| self.cluster.send_lines(client % 3, &read)).collect();
        self.cluster.run_for(50);
        sockets
    }

    fn exists(&mut self, name: &str) -> bool {
        self.cluster.ask(0, &format!("EXISTS {{{}}}{name}", self.key)) == Reply::Integer(1)
    }

    fn reports_overload(&self) -> bool {
        reports_overload(&self.cluster, "SINTERCARD")
    }
}

fn reports_overload(cluster: &Cluster, command: &str) -> bool {
    let process = cluster.nodes.process(0).unwrap();
    let problems = process.node.reports().status(process.clock.read(cluster.world.now)).problems;
    problems.iter().any(|it| it.code == Reason::Overloaded.as_str() && it.message.starts_with(command))
}

pub(super) fn is_overloaded(reply: &Reply) -> bool {
    format!("{reply:?}").contains("OVERLOADED")
}

pub(super) fn set_room(cluster: &Cluster, host: usize, allowance: Allowance) {
    cluster.nodes.node(host).unwrap().memory().room().set(allowance);
}

#[test]
fn a_busy_node_answers_quick_commands_and_refuses_old_slow_ones() {
    let mut set = SlowSet::new(1);
    let began = set.cluster.world.now;
    let sockets = set.crowd(60);

    for host in 0..3 {
        assert_eq!(set.cluster.ask(host, &format!("SET {{{}}}quick {host}", set.key)), Reply::OK);
    }
    assert!(set.cluster.world.now < began + SLOW_MILLIS);
    assert!(!set.reports_overload());

    let replies: Vec<_> = sockets.into_iter().flat_map(|socket| set.cluster.replies(socket, 1)).collect();
    let (answered, refused): (Vec<_>, Vec<_>) = replies.iter().partition(|reply| **reply == Reply::Integer(0));
    assert!((10..=12).contains(&answered.len()), "{replies:?}");
    assert!(refused.iter().copied().all(is_overloaded), "{refused:?}");
    assert!(set.cluster.world.now < began + 2200);
    assert!(set.reports_overload());

    set.cluster.run_for(2 * SLOW_MILLIS);
    let calm = set.cluster.world.now;
    assert_eq!(set.cluster.ask(0, &set.read()), Reply::Integer(0));
    assert!(set.cluster.world.now < calm + 10);
}

#[test]
fn a_write_with_thousands_of_arguments_waits_like_a_slow_command() {
    let mut set = SlowSet::new(6);
    set.crowd(4);
    let socket = set.cluster.send_lines(0, &format!("SADD {{{}}}long {}", set.key, "x ".repeat(2000).trim_end()));
    set.cluster.run_for(20);
    assert!(!set.exists("long"));
    assert_eq!(set.cluster.replies(socket, 1), [Reply::Integer(1)]);
}

#[test]
fn a_pipeline_of_slow_commands_may_take_longer_than_the_timeout() {
    for host in [0, 1] {
        let mut set = SlowSet::new(2);
        let began = set.cluster.world.now;
        let pipeline = vec![set.read(); 30].join("\n");
        assert_eq!(set.cluster.pipeline(host, &pipeline), vec![Reply::Integer(0); 30]);
        assert!(set.cluster.world.now > began + 25 * SLOW_MILLIS);
    }
}

#[test]
fn pipelines_of_slow_commands_take_turns() {
    let mut set = SlowSet::new(5);
    let pipeline = vec![set.read(); 12].join("\n");
    let sockets = [0; 4].map(|host| set.cluster.send_lines(host, &pipeline));
    for socket in sockets {
        assert_eq!(set.cluster.replies(socket, 12), vec![Reply::Integer(0); 12]);
    }
}

#[test]
fn a_quick_command_does_not_overtake_a_slow_one_of_its_connection() {
    for host in [0, 1] {
        let mut set = SlowSet::new(3);
        set.crowd(4);
        let pipeline = format!("{}\nDEL {{{}}}copy", set.write("copy"), set.key);
        assert_eq!(set.cluster.pipeline(host, &pipeline), [Reply::Integer(1), Reply::Integer(1)]);
    }
}

#[test]
fn a_slow_write_starts_only_if_its_client_has_not_given_it_up() {
    for host in [0, 1] {
        give_up_a_slow_write(host);
    }
}

fn give_up_a_slow_write(host: usize) {
    let mut set = SlowSet::new(4);
    set.crowd(6);
    let [leaves, times_out] = ["left", "timed-out"].map(|name| {
        let write = set.write(name);
        set.cluster.send_lines(host, &write)
    });
    set.cluster.run_for(10);
    set.cluster.close_socket(leaves);
    // The node reads that close late.
    set.cluster.pause(host, 300);
    set.cluster.run_for(400);
    set.cluster.close_socket(times_out);
    set.cluster.run_for(3000);
    assert_eq!([set.exists("left"), set.exists("timed-out")], [true, false]);
}

#[test]
fn slow_writes_of_clients_that_leave_at_once_run_however_long_they_wait() {
    for (host, is_script) in [(0, false), (1, false), (1, true)] {
        let mut set = SlowSet::new(13);
        let names: Vec<_> = (0..40).map(|number| format!("left{number}")).collect();
        for name in &names {
            let write = set.write(name);
            // A new script is stored first, so its request begins after the close.
            let script = format!("EVAL redis.call(unpack(ARGV))--{name} 1 {} {write}", set.key);
            let socket = set.cluster.send_lines(host, if is_script { &script } else { &write });
            set.cluster.close_socket(socket);
        }
        set.cluster.run_for(50 * SLOW_MILLIS);
        assert_eq!(names.iter().filter(|name| set.exists(name)).count(), names.len());
    }
}

#[test]
fn without_room_only_a_read_of_a_few_values_runs() {
    let (mut cluster, [_, key, _]) = cluster_with_keys(14);
    set_room(&cluster, 1, Allowance::NONE);
    let replies = [4, 5].map(|fields| cluster.ask(0, &format!("HMGET {key}{}", " field".repeat(fields - 1))));
    assert_eq!(replies.each_ref().map(is_overloaded), [false, true]);
}

/// Returns a cluster, and the sockets of copies to other slots that wait for memory on host 0.
fn waiting_copies<const N: usize>(names: [&str; N]) -> (Cluster, [u64; N]) {
    let (mut cluster, [_, source, target]) =
        with_keys(Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 7));
    cluster.ask(0, &format!("SETRANGE {source} 100000 x"));
    set_room(&cluster, 0, Allowance::NONE);
    let sockets = names.map(|name| cluster.send_lines(0, &format!("COPY {source} {{{target}}}{name}")));
    cluster.run_for(20);
    (cluster, sockets)
}

fn count_copies(cluster: &mut Cluster, name: &str) -> usize {
    let Reply::Array(keys) = cluster.ask(1, &format!("KEYS *{name}")) else { panic!("KEYS has failed") };
    keys.len()
}

#[test]
fn slow_tasks_take_turns_for_as_long_as_their_clients_wait() {
    let (mut cluster, [leaves, waits, waits_too]) = waiting_copies(["left", "first", "second"]);
    cluster.close_socket(leaves);
    let script = cluster.open_socket(0, usize::MAX);
    cluster.send_bytes(script, encoded(&["EVAL", "for n = 1, 1000000 do end return 1", "0"]).as_bytes());
    cluster.run_for(10_000);
    assert!(cluster.read_bytes(script).is_empty() && !reports_overload(&cluster, ""));

    set_room(&cluster, 0, Allowance::UNLIMITED);
    let replies = [waits, waits_too, script].map(|socket| cluster.replies(socket, 1).remove(0));
    assert_eq!(replies, [1; 3].map(Reply::Integer));
    assert_eq!(count_copies(&mut cluster, "left"), 1);
}

#[test]
fn a_node_lists_its_keys_for_one_client_at_a_time() {
    let (mut cluster, _) = cluster_with_keys(16);
    let [alone, together] = [1, 20].map(|clients| {
        let began = cluster.world.now;
        let sockets: Vec<_> = (0..clients).map(|_| cluster.send_lines(0, "KEYS nothing")).collect();
        assert!(sockets.iter().all(|socket| cluster.replies(*socket, 1) == [Reply::Array(Vec::new())]));
        cluster.world.now - began
    });
    assert!(together > 10 * alone, "{together} ms, and {alone} ms alone");
}

#[test]
fn pipelines_of_slow_tasks_let_another_client_have_its_turn() {
    // Only the round trips take simulated time.
    let script = "for n = 1, 1000000 do end redis.call('EXISTS', 'a', 'b', 'c', 'd') return {}";
    for (command, slots) in [(&["KEYS", "nothing"][..], 1), (&["EVAL", script, "0"], 2)] {
        let (mut cluster, _) = cluster_with_keys(19);
        let mut send = |times| {
            let socket = cluster.open_socket(0, usize::MAX);
            cluster.send_bytes(socket, encoded(command).repeat(times).as_bytes());
            socket
        };
        let pipelines: Vec<_> = (0..slots).map(|_| send(100)).collect();
        let single = send(1);
        assert_eq!(cluster.replies(single, 1), [Reply::Array(Vec::new())]);
        assert!(pipelines.iter().all(|socket| cluster.read_bytes(*socket).len() < 10 * "*0\r\n".len()), "{command:?}");
    }
}

#[test]
fn unlike_a_write_a_slow_read_waits_no_longer_because_its_client_has_closed_at_once() {
    let (mut cluster, _) = cluster_with_keys(18);
    let waiting = [0; 400].map(|host| cluster.send_lines(host, "KEYS nothing"));
    for socket in waiting {
        cluster.end_input(socket);
    }
    let times_out = cluster.send_lines(0, "KEYS nothing");
    cluster.run_for(400);
    cluster.close_socket(times_out);
    assert!(is_overloaded(&cluster.replies(waiting[waiting.len() - 1], 1)[0]));
}

#[test]
fn of_the_reads_that_a_client_has_given_up_in_the_socket_only_quick_ones_start() {
    let mut set = SlowSet::new(17);
    set.cluster.pause(0, 500);
    let socket = set.cluster.send_lines(0, &format!("KEYS nothing\n{}\nEXISTS nothing", set.read()));
    set.cluster.run_for(400);
    set.cluster.end_input(socket);
    let replies = set.cluster.replies(socket, 3);
    assert_eq!(replies.iter().map(Reply::is_error).collect::<Vec<_>>(), [true, true, false]);
}

#[test]
fn a_slow_task_does_not_start_after_its_client_has_given_up() {
    let (mut cluster, [times_out, waits]) = waiting_copies(["timed-out", "awaited"]);
    cluster.run_for(400);
    cluster.close_socket(times_out);
    cluster.run_for(200);
    set_room(&cluster, 0, Allowance::UNLIMITED);
    assert_eq!(cluster.replies(waits, 1), [Reply::Integer(1)]);
    cluster.run_for(200);
    assert_eq!(count_copies(&mut cluster, "timed-out"), 0);
}

#[test]
fn once_a_client_has_given_up_old_slow_tasks_are_refused() {
    let (mut cluster, [times_out, leaves, others @ ..]) = waiting_copies(["a", "left", "c", "d"]);
    cluster.close_socket(leaves);
    cluster.run_for(3000);
    cluster.close_socket(times_out);
    let closed = cluster.world.now;
    assert!(others.iter().all(|socket| is_overloaded(&cluster.replies(*socket, 1)[0])));
    assert!(cluster.world.now < closed + 300 && reports_overload(&cluster, "COPY"));

    set_room(&cluster, 0, Allowance::UNLIMITED);
    cluster.run_for(200);
    assert_eq!(count_copies(&mut cluster, "left"), 1);
}

/// Encodes a command whose arguments are too long for a line.
pub(super) fn encoded(command: &[&str]) -> String {
    let args: Vec<_> = command.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
    format!("*{}\r\n{}", args.len(), args.concat())
}

/// A cluster in which a partition's log is full, and its primary has no room.
struct FullLog {
    cluster: Cluster,
    primary: usize,
    /// The host that has no copy.
    other: usize,
}

impl FullLog {
    fn new() -> Self {
        let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 8);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        cluster.pause(replica, 200);
        let mut log = Self { cluster, primary, other: 3 - primary - replica };
        log.send_to(primary, &[["SET", "{t}first", &"x".repeat(5 << 20)]]);
        set_room(&log.cluster, primary, Allowance { ceiling: usize::MAX, ..Allowance::NONE });
        log
    }

    fn send_to<'a>(&mut self, host: usize, commands: &[impl AsRef<[&'a str]>]) -> u64 {
        let socket = self.cluster.open_socket(host, usize::MAX);
        for command in commands {
            self.cluster.send_bytes(socket, encoded(command.as_ref()).as_bytes());
        }
        self.cluster.run_for(20);
        socket
    }
}

#[test]
fn without_room_a_long_write_waits_on_the_node_of_its_client() {
    let mut log = FullLog::new();
    let long = "x".repeat(4 << 20);
    let pipeline = log.send_to(log.other, &[["SET", "{t}key", &long], ["SET", "{t}key", "short"]]);
    // This would refuse the write if the primary had kept it.
    log.cluster.with_sessions(log.primary, |process| _ = process.port.shed_clients(Shedding::Any, 0));
    assert_eq!(log.cluster.replies(pipeline, 2), [Reply::OK, Reply::OK]);
    assert_eq!(log.cluster.ask(log.other, "GET {t}key"), Reply::text("short"));

    // More keys than fit into one part. In the second case, the first part is long only with its many arguments.
    let others: Vec<_> = (0..1100).map(|number| format!("{{t}}{number}")).collect();
    for other in [&long[..], &long[60_000..]] {
        let mut log = FullLog::new();
        let mut mset = vec!["MSET", "{t}key", "first", "{t}other", other];
        mset.extend(others.iter().flat_map(|key| [key, "x"]).chain(["{t}key", "short"]));
        let in_parts = log.send_to(log.other, &[mset]);
        assert_eq!(log.cluster.replies(in_parts, 1), [Reply::OK]);
        assert_eq!(log.cluster.ask(log.other, "GET {t}key"), Reply::text("short"));
    }
}

#[test]
fn the_long_writes_of_a_primarys_own_clients_do_not_starve_a_forwarded_one() {
    let mut log = FullLog::new();
    let replica = 3 - log.primary - log.other;
    let long = "x".repeat(5 << 20);
    let forwarded = log.send_to(log.other, &[["SET", "{t}forwarded", &long]]);
    // Whenever the replica catches up, another write fills the log.
    for _ in 0..20 {
        log.send_to(log.primary, &[["SET", "{t}own", &long]]);
        log.cluster.run_for(190);
        log.cluster.pause(replica, 200);
    }
    assert_eq!(log.cluster.read_bytes(forwarded), "+OK\r\n");
}

#[test]
fn a_long_write_that_does_not_fit_into_its_primary_is_skipped_and_repeated() {
    let mut log = FullLog::new();
    log.cluster.run_for(500);
    set_room(&log.cluster, log.primary, Allowance { ceiling: 0, ..Allowance::UNLIMITED });
    let long = "x".repeat(4 << 20);
    let pipeline = log.send_to(log.other, &[["SET", "{t}key", &long], ["APPEND", "{t}key", "x"]]);
    log.cluster.run_for(500);
    assert_eq!(log.cluster.ask(log.other, "EXISTS {t}key"), Reply::Integer(0));
    set_room(&log.cluster, log.primary, Allowance::UNLIMITED);
    assert_eq!(log.cluster.replies(pipeline, 2), [Reply::OK, Reply::Integer(long.len() as i64 + 1)]);
}

#[test]
fn no_command_overtakes_a_request_that_is_longer_than_its_command() {
    let mut log = FullLog::new();
    let script = format!("return redis.call('APPEND', KEYS[1], 'b') --{}", "x".repeat(4 << 20));
    log.cluster.run_for(500);
    set_room(&log.cluster, log.primary, Allowance::UNLIMITED);
    let load = log.send_to(log.other, &[["SCRIPT", "LOAD", &script]]);
    let Reply::Bulk(sha) = log.cluster.replies(load, 1).remove(0) else { panic!("the script was not loaded") };
    let call = ["EVALSHA", str::from_utf8(&sha).unwrap(), "1", "{t}key"];
    let first = log.send_to(log.other, &[call]);
    assert_eq!(log.cluster.replies(first, 1), [Reply::Integer(1)]);

    set_room(&log.cluster, log.primary, Allowance { ceiling: 0, ..Allowance::NONE });
    let pipeline = log.send_to(log.other, &[&call[..], &["APPEND", "{t}key", "c"]]);
    log.cluster.run_for(200);
    set_room(&log.cluster, log.primary, Allowance::UNLIMITED);
    assert_eq!(log.cluster.replies(pipeline, 2), [Reply::Integer(2), Reply::Integer(3)]);
}

#[test]
fn no_step_of_a_command_without_isolation_overtakes_a_long_one() {
    let mut log = FullLog::new();
    log.cluster.run_for(500);
    set_room(&log.cluster, log.primary, Allowance { ceiling: 0, ..Allowance::UNLIMITED });
    let script =
        "redis.call('DBSIZE') return redis.call('MSETEX', 3, '{t}key', ARGV[1], 'other', 1, '{t}key', 'short')";
    let socket = log.send_to(log.other, &[["EVAL", script, "0", &"x".repeat(4 << 20)]]);
    log.cluster.run_for(500);
    set_room(&log.cluster, log.primary, Allowance::UNLIMITED);
    assert_eq!(log.cluster.replies(socket, 1), [Reply::Integer(1)]);
    assert_eq!(log.cluster.ask(log.other, "STRLEN {t}key"), Reply::Integer(5));
}

#[test]
fn a_long_write_whose_copy_was_shed_gets_its_reply_or_is_refused() {
    for is_executed in [false, true] {
        let mut log = FullLog::new();
        if is_executed {
            set_room(&log.cluster, log.primary, Allowance::UNLIMITED);
        }
        let socket = log.send_to(log.other, &[["SET", "{t}key", &"x".repeat(4 << 20)]]);
        log.cluster.with_sessions(log.other, |process| _ = process.port.shed_clients(Shedding::Any, 0));
        let reply = log.cluster.replies(socket, 1).remove(0);
        assert!(if is_executed { reply == Reply::OK } else { is_overloaded(&reply) }, "{reply:?}");
        assert_eq!(log.cluster.ask(log.other, "EXISTS {t}key"), Reply::Integer(is_executed.into()));
    }
}

#[test]
fn at_its_limit_a_primary_refuses_the_waiting_writes_of_other_nodes_except_for_short_ones() {
    let mut log = FullLog::new();
    let socket = log.send_to(log.other, &[["SET", "{t}long", &"x".repeat(5000)], ["SET", "{t}short", "x"]]);
    log.cluster.with_sessions(log.primary, |process| _ = process.port.shed_clients(Shedding::Any, 0));
    let replies = log.cluster.replies(socket, 2);
    assert!(is_overloaded(&replies[0]) && replies[1] == Reply::OK, "{replies:?}");
}

#[test]
fn without_room_a_primary_buffers_one_reply_at_a_time_for_a_client_of_another_node() {
    let (mut cluster, [_, key, _]) =
        with_keys(Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 9));
    cluster.ask(0, &format!("SETRANGE {key} 999999 x"));
    set_room(&cluster, 1, Allowance::NONE);
    let stalled = cluster.open_socket(0, 64 << 10);
    cluster.send_bytes(stalled, format!("GET {key}\nGET {key}\nSET {{{key}}}later x\n").as_bytes());
    cluster.run_for(500);
    assert_eq!(cluster.ask(2, &format!("EXISTS {{{key}}}later")), Reply::Integer(0));

    let replies = cluster.replies(stalled, 3);
    assert_eq!(replies.iter().filter(|reply| reply.is_error()).count(), 0);
}

#[test]
fn a_primary_drops_the_replies_of_a_client_only_if_it_fetches_none_of_them() {
    for reads in [true, false] {
        let (mut cluster, [_, key, _]) =
            with_keys(Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 15));
        cluster.ask(0, &format!("SETRANGE {key} 2999999 x"));
        let socket = cluster.open_socket(0, 64 << 10);
        cluster.send_bytes(socket, format!("GET {key}\nGET {key}\n").as_bytes());
        cluster.run_for(100);
        set_room(&cluster, 1, Allowance::NONE);
        // For some seconds, its fetches may only be late.
        for (steps, are_kept) in [(10, true), (3, reads)] {
            for _ in 0..steps {
                cluster.run_for(500);
                drop(reads.then(|| cluster.read_bytes(socket)));
            }
            cluster.with_sessions(1, |process| _ = process.port.shed_clients(Shedding::Stalled, 0));
            assert_eq!(cluster.nodes.node(1).unwrap().memory().buffered_reply_bytes() > 3_000_000, are_kept);
        }
    }
}

#[test]
fn in_a_full_room_costly_commands_run_until_one_has_a_long_reply() {
    let (mut cluster, [key, ..]) =
        with_keys(Cluster::healthy(ClusterSpec { max_bytes: 64 << 20, ..ClusterSpec::THREE_NODES }, 10));
    cluster.ask(0, &format!("SADD {key} {}", "x".repeat(100)));
    set_room(&cluster, 0, Allowance { new_work: 0, ..Allowance::UNLIMITED });
    let replies = [1, 1, 1000, 1].map(|count| cluster.ask(0, &format!("SRANDMEMBER {key} -{count}")));
    assert_eq!(replies.each_ref().map(is_overloaded), [false, false, false, true]);
}

#[test]
fn a_long_value_that_replaces_another_evicts_nothing() {
    let mut cluster = Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 11);
    let value = "x".repeat(500_000);
    let (primary, _) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
    let bytes = |cluster: &Cluster| cluster.nodes.node(primary).unwrap().memory().bytes();
    for number in 0.. {
        cluster.ask(primary, &format!("SET {{t}}{number} {}", &value[..if number == 0 { 500_000 } else { 20_000 }]));
        if bytes(&cluster) > (8 << 20) - 200_000 {
            break;
        }
    }
    let keys = cluster.ask(primary, "DBSIZE");
    for command in ["SET {t}0", "SETEX {t}0 60", "PSETEX {t}0 60000", "GETSET {t}0", "MSET {t}0"] {
        assert!(!cluster.ask(primary, &format!("{command} {value}")).is_error());
        assert_eq!(cluster.ask(primary, "DBSIZE"), keys, "{command}");
    }
}

#[test]
fn a_client_that_waits_for_the_node_is_not_shed_as_stalled() {
    let (mut cluster, [_, key, _]) =
        with_keys(Cluster::healthy(ClusterSpec { max_bytes: 8 << 20, ..ClusterSpec::THREE_NODES }, 12));
    set_room(&cluster, 1, Allowance::NONE);
    let mget = format!("MGET {}", vec![format!("{{{key}}}{}", "x".repeat(50)); 1000].join(" "));
    let sockets = [0; 60].map(|host| cluster.send_lines(host, &mget));
    cluster.run_for(1500);
    cluster.with_sessions(0, |process| assert!(!process.port.shed_clients(Shedding::Stalled, 0)));
    set_room(&cluster, 1, Allowance::UNLIMITED);
    assert!(sockets.iter().all(|socket| !cluster.replies(*socket, 1)[0].is_error()));
}

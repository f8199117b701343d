//! More slow commands than a node can run (rule M6, slow lane).

use mizuya_store::resp::Reply;
use mizuya_wire::Reason;

use super::isolation::cluster_with_keys;
use crate::cluster::Cluster;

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
        let process = self.cluster.nodes.process(0).unwrap();
        let status = process.node.reports().status(process.clock.read(self.cluster.world.now));
        status.problems.iter().any(|it| it.code == Reason::Overloaded.as_str() && it.message.starts_with("SINTERCARD"))
    }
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
    assert!(refused.iter().all(|reply| format!("{reply:?}").contains("OVERLOADED")), "{refused:?}");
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
    let mut set = SlowSet::new(4);
    set.crowd(6);
    let [leaves, times_out] = ["left", "timed-out"].map(|name| {
        let write = set.write(name);
        set.cluster.send_lines(0, &write)
    });
    set.cluster.run_for(10);
    set.cluster.close_socket(leaves);
    // The node reads that close late.
    set.cluster.pause(0, 300);
    set.cluster.run_for(400);
    set.cluster.close_socket(times_out);
    set.cluster.run_for(3000);
    assert_eq!([set.exists("left"), set.exists("timed-out")], [true, false]);
}

//! Commands whose copies of long values need a claim (rule M7, room), and what they evict (rule M4, growth).

use mizuya_limits::Allowance;
use mizuya_store::{partition::partition_of, resp::Reply};

use super::{
    failures::hosts_of,
    overload::{encoded, is_overloaded, set_room},
};
use crate::{cluster::Cluster, spec::ClusterSpec, world::PARTITIONS};

const MIB: usize = 1 << 20;
/// The longest value has an eighth of this.
const MAX_BYTES: usize = 16 * MIB;
const INCREMENT_AND_SET: &str = "redis.call('INCR', KEYS[1]) return redis.call('SET', KEYS[2], ARGV[1])";

struct Hosts {
    cluster: Cluster,
    /// The primary of the keys with the tag `{t}`.
    primary: usize,
    /// The host that has no copy of them.
    other: usize,
}

impl Hosts {
    fn new(seed: u64) -> Self {
        Self::with_memory(MAX_BYTES, seed)
    }

    fn with_memory(max_bytes: usize, seed: u64) -> Self {
        let cluster = Cluster::healthy(ClusterSpec { max_bytes: max_bytes as u64, ..ClusterSpec::THREE_NODES }, seed);
        let (primary, replica) = hosts_of(&cluster, partition_of(b"t", PARTITIONS).index());
        Self { cluster, primary, other: 3 - primary - replica }
    }

    fn set_ceiling(&self, host: usize, ceiling: usize) {
        set_room(&self.cluster, host, Allowance { ceiling, ..Allowance::UNLIMITED });
    }

    /// Sends commands through the host that has no copy.
    fn send(&mut self, commands: &[&[&str]]) -> u64 {
        let socket = self.cluster.open_socket(self.other, usize::MAX);
        for command in commands {
            self.cluster.send_bytes(socket, encoded(command).as_bytes());
        }
        socket
    }

    fn last_reply(&mut self, commands: &[&[&str]]) -> Reply {
        let socket = self.send(commands);
        self.cluster.replies(socket, commands.len()).remove(commands.len() - 1)
    }
}

#[test]
fn a_write_whose_copies_do_not_fit_waits_without_any_effect() {
    let long = "x".repeat(3 * MIB / 2);
    let writes: [&[&[&str]]; 3] = [
        &[&["HSET", "{t}value", "field", &long]],
        &[&["EVAL", INCREMENT_AND_SET, "2", "{t}count", "{t}value", &long]],
        &[&["MULTI"], &["INCR", "{t}count"], &["SET", "{t}value", &long], &["EXEC"]],
    ];
    for (commands, counts) in writes.into_iter().zip([false, true, true]) {
        let mut hosts = Hosts::new(1);
        hosts.set_ceiling(hosts.primary, 0);
        let refusal = hosts.last_reply(commands);
        assert!(is_overloaded(&refusal), "{refusal:?}");

        let socket = hosts.send(commands);
        hosts.cluster.run_for(500);
        assert_eq!(hosts.cluster.ask(hosts.other, "EXISTS {t}count {t}value"), Reply::Integer(0));
        hosts.set_ceiling(hosts.primary, usize::MAX);
        assert!(!hosts.cluster.replies(socket, commands.len()).iter().any(Reply::is_error));
        assert_eq!(hosts.cluster.ask(hosts.other, "INCR {t}count"), Reply::Integer(1 + i64::from(counts)));
    }
}

#[test]
fn at_the_limit_only_the_commands_that_store_wait() {
    let writes: [&[&[&str]]; 3] = [
        &[&["INCR", "{t}count"]],
        &[&["MULTI"], &["INCR", "{t}count"], &["EXEC"]],
        &[&["WATCH", "other"], &["MULTI"], &["INCR", "{t}count"], &["EXEC"]],
    ];
    for (commands, is_replica) in writes.into_iter().flat_map(|commands| [(commands, false), (commands, true)]) {
        let mut hosts = Hosts::new(1);
        hosts.cluster.ask(hosts.other, "SET {t}old 1");
        let host = if is_replica { 3 - hosts.primary - hosts.other } else { hosts.primary };
        set_room(&hosts.cluster, host, Allowance { is_at_limit: true, ..Allowance::UNLIMITED });
        hosts.cluster.run_for(100);
        let socket = hosts.send(commands);
        hosts.cluster.run_for(300);
        assert_eq!(hosts.cluster.ask(hosts.other, "DEL {t}old"), Reply::Integer(1));
        assert_eq!(hosts.cluster.ask(hosts.other, "GET {t}count"), Reply::Nil);
        set_room(&hosts.cluster, host, Allowance::UNLIMITED);
        assert!(!hosts.cluster.replies(socket, commands.len()).iter().any(Reply::is_error));
        assert_eq!(hosts.cluster.ask(hosts.other, "INCR {t}count"), Reply::Integer(2));
    }
}

#[test]
fn a_script_is_undone_if_the_value_that_it_stores_does_not_fit() {
    let mut hosts = Hosts::new(2);
    hosts.cluster.ask(hosts.other, "SETRANGE {t}source 1500000 x");
    hosts.set_ceiling(hosts.primary, 0);
    let script = "redis.call('INCR', KEYS[1]) return redis.call('SET', KEYS[2], redis.call('GET', '{t}source'))";
    let refusal = hosts.last_reply(&[&["EVAL", script, "2", "{t}count", "{t}value"]]);
    assert!(is_overloaded(&refusal), "{refusal:?}");
    assert_eq!(hosts.cluster.ask(hosts.other, "EXISTS {t}count {t}value"), Reply::Integer(0));
}

#[test]
fn a_transaction_with_short_arguments_stays_atomic_while_a_step_lacks_memory() {
    let mut hosts = Hosts::new(5);
    hosts.cluster.ask(hosts.other, "SETRANGE {t}value 100000 x");
    set_room(&hosts.cluster, hosts.primary, Allowance { begun_work: MIB as i64, ceiling: 0, ..Allowance::UNLIMITED });
    let socket = hosts.send(&[&["MULTI"], &["INCR", "{t}count"], &["SETRANGE", "{t}value", "1500000", "x"], &["EXEC"]]);
    hosts.cluster.run_for(500);
    assert_eq!(hosts.cluster.ask(hosts.other, "EXISTS {t}count"), Reply::Integer(0));
    set_room(&hosts.cluster, hosts.primary, Allowance::UNLIMITED);
    assert!(!hosts.cluster.replies(socket, 4).iter().any(Reply::is_error));
    assert_eq!(hosts.cluster.ask(hosts.other, "GET {t}count"), Reply::text("1"));
}

#[test]
fn a_command_waits_for_the_copies_that_it_makes_on_the_node_of_its_client() {
    let member = "x".repeat(3 * MIB / 4);
    let source = format!("return 1 --{member}");
    for command in [["SUNIONSTORE", "union", "{t}set"], ["SCRIPT", "LOAD", &source]] {
        let mut hosts = Hosts::new(6);
        hosts.last_reply(&[&["SADD", "{t}set", &member]]);
        hosts.set_ceiling(hosts.other, 0);
        let refusal = hosts.last_reply(&[&command]);
        assert!(is_overloaded(&refusal), "{refusal:?}");

        let socket = hosts.send(&[&command]);
        hosts.cluster.run_for(500);
        hosts.set_ceiling(hosts.other, usize::MAX);
        assert!(!hosts.cluster.replies(socket, 1)[0].is_error());
    }
}

#[test]
fn a_moved_element_is_put_back_however_long_both_keys_refuse_it() {
    let mut hosts = Hosts::with_memory(8 * MAX_BYTES, 7);
    let is_elsewhere = |key: &String| {
        let partition = partition_of(key.as_bytes(), PARTITIONS);
        partition != partition_of(b"t", PARTITIONS) && hosts_of(&hosts.cluster, partition.index()).0 == hosts.primary
    };
    let target = (0..1000).map(|number| format!("target{number}")).find(is_elsewhere).unwrap();
    hosts.last_reply(&[&["RPUSH", "{t}source", &"x".repeat(8 * MIB)]]);
    hosts.set_ceiling(hosts.primary, 0);
    let socket = hosts.send(&[&["RPOPLPUSH", "{t}source", &target]]);
    hosts.cluster.run_for(20_000);
    hosts.set_ceiling(hosts.primary, usize::MAX);
    assert!(hosts.cluster.replies(socket, 1)[0].is_error());
    let lengths = ["{t}source", &target].map(|key| hosts.cluster.ask(hosts.other, &format!("LLEN {key}")));
    assert_eq!(lengths, [Reply::Integer(1), Reply::Integer(0)]);
}

#[test]
fn input_that_leaves_no_room_for_its_copy_is_refused_unless_it_has_one_value() {
    let mut hosts = Hosts::new(3);
    let long = "x".repeat(3 * MIB / 2);
    hosts.set_ceiling(hosts.other, 4 * MIB);
    let mset = encoded(&["MSET", "a", &long, "b", &long, "c", &long, "d", &long]);
    let socket = hosts.cluster.open_socket(hosts.other, usize::MAX);
    // The node must not wait for the rest.
    hosts.cluster.send_bytes(socket, &mset.as_bytes()[..5 * MIB]);
    assert!(is_overloaded(&hosts.cluster.replies(socket, 1)[0]));
    assert_eq!(hosts.cluster.ask(hosts.other, "EXISTS a b c d"), Reply::Integer(0));

    hosts.set_ceiling(hosts.other, 0);
    let socket = hosts.send(&[&["SET", "{t}value", &long]]);
    hosts.cluster.run_for(3000);
    assert!(hosts.cluster.read_bytes(socket).is_empty());
    hosts.set_ceiling(hosts.other, usize::MAX);
    assert_eq!(hosts.cluster.replies(socket, 1), [Reply::OK]);
}

#[test]
fn a_single_value_without_room_yields_to_a_peers_stream() {
    let mut hosts = Hosts::new(3);
    hosts.set_ceiling(hosts.other, 0);
    let socket = hosts.send(&[&["SET", "{t}value", &"x".repeat(3 * MIB / 2)]]);
    hosts.cluster.run_for(1500);
    assert!(hosts.cluster.read_bytes(socket).is_empty());
    let _waiting = hosts.cluster.nodes.node(hosts.other).unwrap().memory().room().count_waiting_stream();
    hosts.cluster.run_for(200);
    assert!(hosts.cluster.read_bytes(socket).starts_with(b"-OVERLOADED"));
}

#[test]
fn a_long_request_evicts_only_for_what_it_adds() {
    let mut hosts = Hosts::new(4);
    let long = "x".repeat(3 * MIB / 2);
    let writes: [&[&[&str]]; 7] = [
        &[&["HSET", "{t}hash", "field", &long, "field", &long]],
        &[&["DEL", "{t}list"], &["RPUSH", "{t}list", &long]],
        &[&["LMOVE", "{t}list", "{t}list", "LEFT", "RIGHT"]],
        &[&["LSET", "{t}list", "0", &long]],
        &[&["EVAL", INCREMENT_AND_SET, "2", "{t}count", "{t}value", &long]],
        &[&["MULTI"], &["SET", "{t}value", &long], &["EXEC"]],
        &[&["EVAL", "return #ARGV[1]", "1", "{t}value", &long]],
    ];
    let write_all = |hosts: &mut Hosts| {
        for commands in writes {
            let reply = hosts.last_reply(commands);
            assert!(!reply.is_error(), "{reply:?}");
        }
    };
    write_all(&mut hosts);
    let bytes = |hosts: &Hosts| hosts.cluster.nodes.node(hosts.primary).unwrap().memory().bytes() as usize;
    for number in 0.. {
        hosts.cluster.ask(hosts.primary, &format!("SET {{t}}{number} {}", &long[..20_000]));
        if bytes(&hosts) > MAX_BYTES - 200_000 {
            break;
        }
    }
    let keys = hosts.cluster.ask(hosts.primary, "DBSIZE");
    write_all(&mut hosts);
    assert_eq!(hosts.cluster.ask(hosts.primary, "DBSIZE"), keys);

    assert_eq!(hosts.last_reply(&[&["HSET", "{t}new", "field", &long]]), Reply::Integer(1));
    hosts.cluster.run_for(200);
    assert!(bytes(&hosts) <= MAX_BYTES);
    assert_eq!(hosts.cluster.ask(hosts.primary, "HSTRLEN {t}new field"), Reply::Integer(long.len() as i64));
    assert!(hosts.last_reply(&[&["HSET", "{t}new", "second", &long]]).is_error());
}

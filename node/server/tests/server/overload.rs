//! More slow commands than the nodes can run (rule M6, slow lane).

use std::{net::Shutdown, thread, time::Duration};

use mizuya_testkit::{Client, Network, Process, parse, root::Cgroup, workload};

const KEYS: usize = 3000;
const MEMBERS: usize = 100_000;
/// Takes about 40 ms.
const SCRIPT: &str = r#"EVAL "local n = 0 for i = 1, 3000000 do n = n + i end return 100000" 1 {slow}a"#;

#[test]
fn a_script_that_only_computes_ends_when_its_client_gives_up() {
    let network = Network::default();
    let _node = Process::start(&network.single());
    network.until_ready(1);
    let mut client = network.client(1);
    client.write(b"EVAL \"while true do end\" 0\r\n");
    thread::sleep(Duration::from_millis(1500));
    client.socket().shutdown(Shutdown::Write).unwrap();
    let reply = client.receive().text;
    assert!(reply.contains("its client has closed"), "{reply}");
}

/// Each thread keeps the memory that it has freed, for which a full node would evict.
#[test]
fn a_crowd_that_combines_sets_of_several_slots_gets_few_threads() {
    let network = Network::default();
    let node = Process::start(&network.single());
    network.until_ready(1);
    let mut clients: Vec<_> = (0..100).map(|_| network.client(1)).collect();
    // Too large to combine on a connection's thread, and too small for a slot.
    let members = (0..2500).map(|member| format!("member{member}")).collect::<Vec<_>>().join(" ");
    clients[0].expect(&[(&format!("SADD a {members}"), ":2500"), (&format!("SADD b {members}"), ":2500")]);
    let before = node.threads();
    for _ in 0..3 {
        for client in &clients {
            client.write(b"SINTERCARD 2 a b\r\n");
        }
        for client in &mut clients {
            client.receive();
        }
    }
    clients[0].expect(&[("SINTERCARD 2 a b", ":2500")]);
    // The pool, and a margin for other work. There are dozens without a pool.
    let most = before + node.connection_threads() + 8;
    assert!(node.threads() <= most, "{} threads, and {before} before", node.threads());
}

#[test]
fn replies_do_not_wait_for_the_slow_commands_behind_them() {
    let network = Network::default();
    let _process = Process::start(&network.single());
    network.until_ready(1);
    let mut client = network.client(1);
    workload::create_sets(&mut client, MEMBERS);
    let slow = "SINTERCARD 2 {slow}a {slow}b\n".repeat(30);
    client.send_all(&parse(&format!("{slow}SET {{slow}}end 1")));

    assert_eq!(client.receive().text, format!(":{MEMBERS}"));
    assert_eq!(network.client(1).ask_text("EXISTS {slow}end"), ":0");
    (1..30).for_each(|_| assert_eq!(client.receive().text, format!(":{MEMBERS}")));
    assert_eq!(client.receive().text, "+OK");
}

mod as_root {
    use mizuya_settings::Environment;

    use super::*;

    const MILLICORES: u64 = 250;
    const CLIENTS_PER_NODE: usize = 40;
    const ATTEMPTS: usize = 4;

    /// Returns whether one of the attempts was answered.
    fn ask_with_retries(mut client: Client, command: &str) -> bool {
        (0..ATTEMPTS).any(|_| {
            let reply = client.ask_text(command);
            assert!(reply == format!(":{MEMBERS}") || reply.starts_with("-OVERLOADED"), "{reply}");
            reply.starts_with(':')
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn a_crowd_of_slow_commands_under_a_cpu_limit_costs_no_node_and_no_key() {
        let network = Network::default();
        let cgroups = [(); 3].map(|()| Cgroup::with_cpu_limit(MILLICORES));
        let start = |(member, cgroup): (u8, &Cgroup)| cgroup.start(&network.settings(member, 3));
        let _processes: Vec<_> = (1..).zip(&cgroups).map(start).collect();
        network.until_settled(1..=3);
        workload::fill(network.client(1), 0..KEYS);
        workload::create_sets(&mut network.client(1), MEMBERS);
        let generations = || network.status(1).members.iter().map(|member| member.generation).collect::<Vec<_>>();
        let before = generations();

        for (command, name) in [("SINTERCARD 2 {slow}a {slow}b", "SINTERCARD"), (SCRIPT, "EVAL")] {
            let clients: Vec<_> = (1..=3).cycle().take(3 * CLIENTS_PER_NODE).map(|it| network.client(it)).collect();
            let answered = thread::scope(|scope| {
                let ask = |client| scope.spawn(move || ask_with_retries(client, command));
                let crowd: Vec<_> = clients.into_iter().map(ask).collect();
                assert_eq!(workload::count(network.client(2), 0..KEYS), KEYS);
                crowd.into_iter().map(|client| usize::from(client.join().unwrap())).sum::<usize>()
            });
            assert!(answered >= ATTEMPTS, "{answered} clients got a reply to {name}");
            let mut problems = (1..=3).flat_map(|member| network.status(member).problems);
            assert!(problems.any(|problem| problem.code == "Overloaded" && problem.message.starts_with(name)));
        }

        network.until_settled(1..=3);
        assert_eq!(generations(), before);
        assert_eq!(workload::count(network.client(3), 0..KEYS), KEYS);
    }

    /// No command is slow, but a thread needs seconds for one round of its connections.
    #[test]
    #[ignore = "needs root"]
    fn a_crowd_of_quick_commands_under_a_cpu_limit_costs_no_replica_its_mark() {
        let network = Network::default();
        let cgroup = Cgroup::with_cpu_limit(MILLICORES);
        let _busy = cgroup.start(&network.settings(1, 3));
        let _others = [2, 3].map(|member| Process::start(&network.settings(member, 3)));
        network.until_settled(1..=3);
        let crowd: Vec<_> = (0..400).map(|_| network.client(1)).collect();
        let writers: Vec<_> = (0..30).map(|_| network.client(2)).collect();
        let before = network.status(2).epoch;

        for client in &crowd {
            client.write(&b"PING\r\n".repeat(5000));
        }
        for (number, writer) in writers.iter().enumerate() {
            writer.write(format!("SET key-{number} value\r\n").as_bytes());
        }
        thread::sleep(2 * Environment::Lan.timing().replica_timeout);
        assert_eq!(network.status(2).epoch, before);
    }
}

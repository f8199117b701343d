//! A node under a CPU limit, which stretches every command (rule T13, heartbeats first).

use std::{collections::BTreeSet, fs, thread};

use mizuya_testkit::{Answer, Client, Network, Process, root::Cgroup};
use mizuya_wire::admin::StatusReply;

/// With this limit, a script that runs into its timeout holds its partition's lock for 500 ms.
const MILLICORES: u64 = 200;
/// Each has a key of its own, and about a third of the keys are on the limited node.
const CLIENTS: usize = 18;
const SCRIPTS_PER_CLIENT: usize = 2;

fn generations(status: &StatusReply) -> Vec<u64> {
    status.members.iter().filter(|member| member.reachable).map(|member| member.generation).collect()
}

fn run_endless_scripts(mut client: Client, key: &str) {
    for _ in 0..SCRIPTS_PER_CLIENT {
        client.add(&[b"EVAL", b"while true do end", b"1", key.as_bytes()]);
    }
    client.send();
    for _ in 0..SCRIPTS_PER_CLIENT {
        let answer = client.answer();
        let is_alive = matches!(answer, Answer::Line(error) if error.starts_with('-'));
        assert!(is_alive, "the node has closed the connection: {answer:?}");
    }
}

/// Returns the names of the threads that are no nicer than any other.
fn most_urgent_threads(process: &Process) -> BTreeSet<String> {
    let parse = |stat: String| {
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
        // Field 19 in `proc_pid_stat(5)`.
        Some((fields.split_whitespace().nth(16)?.parse::<i32>().ok()?, name.to_owned()))
    };
    let folders = fs::read_dir(format!("/proc/{}/task", process.id())).unwrap().flatten();
    let threads: Vec<_> = folders.filter_map(|it| parse(fs::read_to_string(it.path().join("stat")).ok()?)).collect();
    let lowest = threads.iter().map(|(niceness, _)| *niceness).min();
    threads.into_iter().filter(|(niceness, _)| Some(*niceness) == lowest).map(|(_, name)| name).collect()
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn heartbeats_have_priority_unless_other_processes_would_gain() {
        let cgroup = Cgroup::with_cpu_limit(1000);
        let network = Network::default();
        let contained = cgroup.start(&network.settings(1, 2));
        let uncontained = Process::start(&network.settings(2, 2));
        network.until_settled(1..=2);

        let urgent = most_urgent_threads(&contained);
        assert!(urgent.contains("control") && !urgent.contains("connections-0"), "{urgent:?}");
        assert!(most_urgent_threads(&uncontained).contains("connections-0"));
    }

    #[test]
    #[ignore = "needs root"]
    fn endless_scripts_under_a_cpu_limit_cost_no_node_its_membership() {
        let cgroup = Cgroup::with_cpu_limit(MILLICORES);
        let network = Network::default();
        let settings = |member| network.settings(member, 3);
        let _processes = [cgroup.start(&settings(1)), Process::start(&settings(2)), Process::start(&settings(3))];
        network.until_settled(1..=3);
        let before = network.status(1);

        thread::scope(|scope| {
            for key in 0..CLIENTS {
                let client = network.client(1);
                scope.spawn(move || run_endless_scripts(client, &key.to_string()));
            }
        });

        network.until_settled(1..=3);
        let after = network.status(1);
        assert_eq!(generations(&after), generations(&before));
        assert_eq!(after.totals.unwrap().lost_partitions, 0);
    }
}

//! A node under a CPU limit, which stretches every command (rule T13, heartbeats first).

use std::thread;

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

mod as_root {
    use super::*;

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

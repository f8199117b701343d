//! A node under a CPU limit, which stretches every command (rule T13, heartbeats first).

use std::thread;

use mizuya_wire::{
    admin::StatusReply,
    settings::{Environment, Settings},
};

use crate::support::{
    Place,
    cgroup::Cgroup,
    client::{Answer, Client},
    process::Process,
};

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

#[tokio::test]
async fn endless_scripts_under_a_cpu_limit_cost_no_node_its_membership() {
    let Some(cgroup) = Cgroup::with_cpu_limit(MILLICORES) else { return };
    let place = Place::new();
    let settings = |member| Settings { environment: Environment::Lan, ..place.settings(member, 3) };
    let _processes =
        [Process::start_in_cgroup(&settings(1), &cgroup), Process::start(&settings(2)), Process::start(&settings(3))];
    let is_whole = |status: &StatusReply| {
        status.ready
            && generations(status).len() == 3
            && status.partitions_under_replicated + status.partitions_unavailable + status.partitions_moving == 0
    };
    place.until(2, "whole", is_whole).await;
    place.until(3, "whole", is_whole).await;
    let before = place.until(1, "whole", is_whole).await;

    thread::scope(|scope| {
        for key in 0..CLIENTS {
            let client = Client::open(place.address(1, 3320));
            scope.spawn(move || run_endless_scripts(client, &key.to_string()));
        }
    });

    let after = place.until(1, "whole again", is_whole).await;
    assert_eq!(generations(&after), generations(&before));
    assert_eq!(after.totals.unwrap().lost_partitions, 0);
}

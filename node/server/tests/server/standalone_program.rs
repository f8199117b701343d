//! The program runs with the files in `manifests/standalone` as they are, except that names become loopback addresses.

use std::{fs, net::TcpStream, process::Command};

use mizuya_testkit::{
    Network, Process, node_program, wait_until,
    workload::{count, count_after_recovery, fill},
};
use mizuya_wire::admin::StatusReply;

fn shipped(file: &str) -> String {
    format!("{}/../../manifests/standalone/{file}.yaml", env!("CARGO_MANIFEST_DIR"))
}

fn cc_relay_file(name: &str) -> String {
    fs::read_to_string(shipped(&format!("cc-relay/{name}"))).unwrap()
}

#[test]
fn the_compose_files_publish_their_ports_on_loopback_only() {
    for sample in ["two-nodes", "three-nodes"] {
        let text = fs::read_to_string(shipped(&format!("{sample}/compose"))).unwrap();
        let lists = text.lines().filter_map(|line| line.trim().strip_prefix("ports:"));
        let ports: Vec<&str> = lists.flat_map(|list| list.split(',')).collect();
        assert!(!ports.is_empty() && ports.iter().all(|port| port.contains("\"127.0.0.1:")), "{ports:?}");
    }
}

/// Returns a network whose secrets the program has created, as in the instructions.
fn network_with_secrets() -> Network {
    let network = Network::default();
    let names = (1..=3).map(|member| format!("--name={}", network.name(member)));
    let output = Command::new(node_program()).arg("init-secrets").args(names).arg(network.folder()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    network
}

/// Starts the program with a settings file in which names become addresses.
fn start_node(network: &Network, text: &str, member: u8) -> Process {
    let address = if text.contains("bind_addr") { "" } else { "bind_addr: 0.0.0.0:3320\n" };
    let mut text = format!("{text}{address}").replace("0.0.0.0", &network.name(member));
    for other in 1..=3 {
        text = text.replace(&format!("cc-relay-{other}"), &network.name(other));
    }
    let mut command = Command::new(node_program());
    command.arg("--security-dir").arg(network.folder());
    command.args(["--http-addr", &network.http_address(member).to_string(), "--max-memory", "64Mi"]);
    Process::start_with_file(&mut command, &text)
}

/// Starts the program with a file in cc-relay's layout, which doesn't name the member.
fn start_with_cc_relay_file(network: &Network, text: &str, member: u8) -> Process {
    start_node(network, &format!("{text}name: cc-relay-{member}\n"), member)
}

fn start(network: &Network, layout: &str, members: u8) -> Vec<Process> {
    let text = |member| fs::read_to_string(shipped(&format!("{layout}/cc-relay-{member}"))).unwrap();
    let nodes = (1..=members).map(|member| start_node(network, &text(member), member)).collect();
    (1..=members).for_each(|member| network.until_ready(member));
    nodes
}

/// Changes `log` in the settings file, and waits until the node logs `reaction`.
fn set_log_filter(node: &Process, filter: &str, reaction: &str) {
    let text = fs::read_to_string(node.settings_file()).unwrap();
    let others: Vec<_> = text.lines().filter(|line| !line.starts_with("log:")).collect();
    until_logged(node, reaction, || node.replace_settings_file(&format!("{}\nlog: {filter}\n", others.join("\n"))));
}

/// Waits until a log line after `cause` contains `text`.
fn until_logged(node: &Process, text: &str, cause: impl Fn()) {
    let before = node.log().len();
    cause();
    wait_until(&format!("the log has '{text}'"), || node.log().split_off(before), |log| log.contains(text));
}

#[test]
fn the_two_node_files_share_keys_and_warn_that_they_survive_no_failure() {
    let network = network_with_secrets();
    let mut nodes = start(&network, "two-nodes", 2);
    let mut first = network.client(1);
    let mut second = network.client(2);
    assert_eq!(first.ask_text("SET greeting hello"), "+OK");
    assert_eq!(second.ask_text("GET greeting"), "$5 hello");
    assert!(nodes[0].log().contains("survive no failure"), "{}", nodes[0].log());

    // As the warning says, the remaining node refuses commands, with `CLUSTERQUORUM`.
    nodes[1].kill();
    first.ask_until("SET greeting again", |reply| reply.starts_with("-CLUSTERQUORUM"));
    let across_slots = first.ask_text("RENAME greeting farewell");
    assert!(across_slots.starts_with("-CLUSTERQUORUM"), "{across_slots}");
}

#[test]
fn the_three_node_files_survive_the_failure_of_one() {
    let network = network_with_secrets();
    let mut nodes = start(&network, "three-nodes", 3);
    assert!(!nodes[0].log().contains("survive no failure"));
    fill(network.client(1), 0..100);
    nodes[2].kill();
    assert_eq!(count_after_recovery(&network, 2, 0..100), 100);
}

#[test]
fn on_sigterm_a_node_hands_over_closes_connections_between_commands_and_exits_with_0() {
    let network = network_with_secrets();
    let mut nodes = start(&network, "three-nodes", 3);
    let mut third = network.client(3);
    third.expect(&[("PING", "+PONG")]);
    fill(network.client(3), 0..100);
    nodes[2].stop();
    assert!(!nodes[2].log().contains("no progress for leave_timeout"), "{}", nodes[2].log());
    assert_eq!(third.rest(), b"", "the connection is closed, not reset in the middle of a reply");
    assert_eq!(count(network.client(1), 0..100), 100);
}

#[test]
fn a_member_that_will_not_return_is_removed_with_one_command() {
    let network = network_with_secrets();
    let mut nodes = start(&network, "three-nodes", 3);
    let dir = network.folder();
    fs::copy(nodes[0].settings_file(), dir.join("node-1.yaml")).unwrap();
    let forget = |name: &str| {
        let mut command = Command::new(node_program());
        command.args(["forget", name, "--security-dir"]).arg(dir).env("MIZUYA_CONFIG", dir.join("node-1.yaml"));
        let output = command.output().unwrap();
        let said = if output.status.success() { output.stdout } else { output.stderr };
        (output.status.success(), String::from_utf8(said).unwrap())
    };
    let known = network.name(1);
    let lost = network.name(3);
    let (done, said) = forget("cc-relay-9");
    assert!(!done && said.contains(&format!("'cc-relay-9' is not a member; members are {known}")), "{said}");
    let (done, said) = forget(&lost);
    assert!(!done && said.contains("stop it first"), "{said}");

    nodes[2].kill();
    network.until_member(1, 3, |member| !member.reachable);
    let (done, said) = forget(&lost);
    assert!(done && said.contains(&format!("{lost} is no longer a member. The others are {known}")), "{said}");
    let mut first = network.client(1);
    assert_eq!(first.ask_text("SET greeting hello"), "+OK");

    // The command falls back to the other nodes if the node in the settings file is not running.
    nodes[0].stop();
    let (done, said) = forget(&known);
    assert!(done, "{said}");
    drop(nodes);
    let (done, said) = forget(&lost);
    assert!(!done && said.contains("no member of the cluster answers; start a member"), "{said}");
}

#[test]
fn the_log_level_changes_while_the_node_runs() {
    const DETAIL: &str = "a connection to the peer port failed";
    let network = network_with_secrets();
    let node = &start(&network, "three-nodes", 3)[0];
    let hang_up = || drop(TcpStream::connect(network.peer_address(1)).unwrap());

    hang_up();
    set_log_filter(node, "info,mizuya=debug", "changed the log filter");
    assert!(!node.log().contains(DETAIL), "{}", node.log());
    until_logged(node, DETAIL, hang_up);

    set_log_filter(node, "mizuya=loud", "is not a valid filter");
    until_logged(node, DETAIL, hang_up);

    set_log_filter(node, "info", "changed the log filter");
    let before = node.log().matches(DETAIL).count();
    hang_up();
    // This is logged later than the connection's end would be.
    set_log_filter(node, "mizuya=loud", "is not a valid filter");
    assert_eq!(node.log().matches(DETAIL).count(), before, "{}", node.log());
}

#[test]
fn without_secrets_the_program_says_how_to_create_them() {
    let output = Command::new(node_program()).env_remove("MIZUYA_CONFIG").output().unwrap();
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("mizuya-node init-secrets DIR") && said.contains("--mode single"), "{said}");
}

#[test]
fn check_config_accepts_every_shipped_file() {
    for file in ["two-nodes/cc-relay-1", "two-nodes/cc-relay-2", "three-nodes/cc-relay-1", "three-nodes/cc-relay-3"] {
        let file = shipped(file);
        let output = Command::new(node_program()).arg("check-config").arg(&file).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && said.contains("is valid"), "{file}: {said}");
        assert_eq!(said.contains("survive no failure"), file.contains("two-nodes"), "{said}");
    }
}

#[test]
fn check_config_accepts_the_files_of_cc_relay_except_the_clients() {
    for (file, expected) in [
        ("single", "is valid: mode Single"),
        ("disabled", "is valid: mode Disabled"),
        ("embedded", "'cc-relay-2:3320' names the client port 3320"),
        ("two-nodes-1", "2 members, 2 copies, member quorum 2"),
        ("two-nodes-2", "survive no failure"),
        ("three-nodes-1", "3 members, 2 copies, member quorum 2"),
        ("client", "addresses is only for programs that embed the cache"),
    ] {
        let mut command = Command::new(node_program());
        let output = command.arg("check-config").arg(shipped(&format!("cc-relay/{file}"))).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains(expected) && output.status.success() == (file != "client"), "{file}: {said}");
    }
}

#[test]
fn the_two_node_files_of_cc_relay_form_a_cluster_and_log_at_their_level() {
    let network = network_with_secrets();
    let text = |member| cc_relay_file(&format!("two-nodes-{member}")) + "logging:\n  level: debug\n";
    let nodes = [1, 2].map(|member| start_with_cc_relay_file(&network, &text(member), member));
    (1..=2).for_each(|member| network.until_ready(member));
    assert_eq!(network.client(1).ask_text("SET greeting hello"), "+OK");
    assert_eq!(network.client(2).ask_text("GET greeting"), "$5 hello");
    let hang_up = || drop(TcpStream::connect(network.peer_address(1)).unwrap());
    until_logged(&nodes[0], "DEBUG", hang_up);
}

#[test]
fn a_single_node_stays_within_max_cost_and_counts_larger_values_for_doctor() {
    let network = network_with_secrets();
    let node = start_with_cc_relay_file(&network, &cc_relay_file("single").replace("104857600", "50000"), 1);
    network.until_ready(1);
    let mut client = network.client(1);
    let value = "x".repeat(50_001);
    for write in ["SET large", "DM.PUT cc-relay large"] {
        assert!(client.ask_text(&format!("{write} {value}")).starts_with("-OOM"), "{write}");
    }
    assert_eq!(client.ask_text("GET large"), "$-1");
    for key in 0..100 {
        assert_eq!(client.ask_text(&format!("SET key-{key} {}", &value[..1000])), "+OK");
    }
    let is_reported = |status: &StatusReply| {
        let mut totals = status.members.iter().filter_map(|member| member.totals);
        totals.any(|totals| totals.oversized_values == 2 && totals.evictions > 0 && totals.bytes <= 50_000)
    };
    network.until(1, "within max_cost", is_reported);

    // The file is read again, and the warnings are not repeated.
    set_log_filter(&node, "info,mizuya=debug", "changed the log filter");
    let counts =
        ["num_counters", "buffer_items"].map(|name| node.log().matches(&format!("{name} has no effect")).count());
    assert_eq!(counts, [1, 1], "{}", node.log());
}

#[test]
fn a_disabled_node_counts_its_misses() {
    let network = network_with_secrets();
    let _node = start_with_cc_relay_file(&network, &cc_relay_file("disabled"), 1);
    network.until_ready(1);
    let mut client = network.client(1);
    for (command, reply) in
        [("SET a 1", "+OK"), ("GET a", "$-1"), ("MULTI", "+OK"), ("GET a", "+QUEUED"), ("EXEC", "*1 $-1")]
    {
        assert_eq!(client.ask_text(command), reply);
    }
    assert_eq!(network.client(1).ask_text("MGET a b"), "*2 $-1 $-1");
    assert_eq!(network.metric(1, "mizuya_misses_total"), Some(4));
}

#[test]
fn a_bad_settings_file_is_a_problem_and_the_last_good_one_stays_in_use() {
    let network = network_with_secrets();
    let node = start_with_cc_relay_file(&network, "mode: single\nclients: {max_connections: 7}\n", 1);
    network.until_ready(1);
    let good = fs::read_to_string(node.settings_file()).unwrap();
    let mut client = network.client(1);

    node.replace_settings_file(&format!("{}isolaton: strict\n", good.replace("connections: 7", "connections: 9")));
    let names_the_typo = |status: &StatusReply| {
        status.problems.iter().any(|it| it.code == "SettingsInvalid" && it.message.contains("did you mean 'isolation'"))
    };
    network.until(1, "the problem is reported", names_the_typo);
    assert!(client.ask_text("CONFIG GET maxclients").ends_with(" 7"));

    let corrected = format!("{}partitions: 8\n", good.replace("connections: 7", "connections: 9"));
    until_logged(&node, "changes of partitions take effect only after a restart", || {
        node.replace_settings_file(&corrected)
    });
    client.ask_until("CONFIG GET maxclients", |reply| reply.ends_with("\n9\r\n"));
    network.until(1, "the problem is gone", |status| status.problems.is_empty());
}

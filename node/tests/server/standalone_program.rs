//! The program runs with the files in `manifests/standalone` as they are, except that names become loopback addresses.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use mizuya_wire::admin::StatusReply;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::support::{LIMIT, Place, http};

fn shipped(file: &str) -> String {
    format!("{}/../manifests/standalone/{file}.yaml", env!("CARGO_MANIFEST_DIR"))
}

fn cc_relay_file(name: &str) -> String {
    fs::read_to_string(shipped(&format!("cc-relay/{name}"))).unwrap()
}

/// One process.
struct Node {
    child: Child,
    log: PathBuf,
    member: u8,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Node {
    /// Starts the program with one of the files, in which names become addresses.
    fn start(place: &Place, layout: &str, member: u8) -> Self {
        Self::with_settings(
            place,
            &fs::read_to_string(shipped(&format!("{layout}/cc-relay-{member}"))).unwrap(),
            member,
        )
    }

    /// Starts the program with a file in cc-relay's layout, which names neither the member nor, in every mode, its
    /// address.
    fn with_cc_relay_file(place: &Place, text: &str, member: u8) -> Self {
        let address = if text.contains("bind_addr") { "" } else { "bind_addr: 0.0.0.0:3320\n" };
        Self::with_settings(place, &format!("{text}{address}name: cc-relay-{member}\n"), member)
    }

    fn with_settings(place: &Place, text: &str, member: u8) -> Self {
        let mut text = text.replace("0.0.0.0", &place.name(member));
        for other in 1..=3 {
            text = text.replace(&format!("cc-relay-{other}"), &place.name(other));
        }
        let dir = place.secrets.path();
        let file = dir.join(format!("node-{member}.yaml"));
        let log = dir.join(format!("node-{member}.log"));
        fs::write(&file, text).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_mizuya-node"))
            .arg("--config")
            .arg(file)
            .arg("--security-dir")
            .arg(dir)
            .args(["--http-addr", &place.address(member, 8080).to_string(), "--max-memory", "64Mi"])
            .env_remove("KUBERNETES_SERVICE_HOST")
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        Self { child, log, member }
    }

    async fn ready(&self, place: &Place) {
        let start = Instant::now();
        let address = place.address(self.member, 8080);
        while TcpStream::connect(address).await.is_err() || http(address, "/readyz").await.0 != 200 {
            assert!(start.elapsed() < LIMIT, "node {} is not ready: {}", self.member, self.log());
            sleep(Duration::from_millis(50)).await;
        }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn signal(&self, name: &str) {
        let sent = Command::new("kill").arg(format!("-{name}")).arg(self.child.id().to_string()).status().unwrap();
        assert!(sent.success());
    }

    async fn ended(&mut self) -> ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(start.elapsed() < LIMIT, "node {} does not end: {}", self.member, self.log());
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Node {
    /// Writes this setting to its file, instead of the one with the same name.
    fn set(&self, name: &str, value: &str) {
        let file = self.log.with_extension("yaml");
        let text = fs::read_to_string(&file).unwrap();
        let others = text.lines().filter(|line| !line.starts_with(&format!("{name}:")));
        let lines: Vec<String> = others.map(str::to_owned).chain([format!("{name}: {value}\n")]).collect();
        // Kubernetes also replaces the file as a whole.
        let new = file.with_extension("new");
        fs::write(&new, lines.join("\n")).unwrap();
        fs::rename(new, file).unwrap();
    }

    /// Repeats `cause` until a new log line contains `text`.
    async fn logs(&self, text: &str, cause: impl AsyncFn()) {
        let start = Instant::now();
        let before = self.log().len();
        while !self.log()[before..].contains(text) {
            assert!(start.elapsed() < LIMIT, "no '{text}' in {}", &self.log()[before..]);
            cause().await;
            sleep(Duration::from_millis(50)).await;
        }
    }
}

/// A client that speaks just enough RESP.
struct Client(BufReader<TcpStream>);

impl Client {
    async fn new(place: &Place, member: u8) -> Self {
        Self(BufReader::new(TcpStream::connect(place.address(member, 3320)).await.unwrap()))
    }

    /// The reply's first line, or for a value the value.
    async fn call(&mut self, args: &str) -> String {
        self.0.get_mut().write_all(format!("{args}\r\n").as_bytes()).await.unwrap();
        let first = self.line().await;
        if first.starts_with('$') && first != "$-1" { self.line().await } else { first }
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        timeout(LIMIT, self.0.read_line(&mut line)).await.expect("an answer in time").unwrap();
        line.trim_end().to_owned()
    }
}

async fn start(place: &Place, layout: &str, members: u8) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=members).map(|member| Node::start(place, layout, member)).collect();
    for node in &nodes {
        node.ready(place).await;
    }
    nodes
}

#[tokio::test]
async fn the_two_node_files_share_keys_and_warn_that_they_survive_no_failure() {
    let place = Place::new();
    let mut nodes = start(&place, "two-nodes", 2).await;
    let mut first = Client::new(&place, 1).await;
    let mut second = Client::new(&place, 2).await;
    assert_eq!(first.call("SET greeting hello").await, "+OK");
    assert_eq!(second.call("GET greeting").await, "hello");
    assert!(nodes[0].log().contains("survive no failure"), "{}", nodes[0].log());

    // As the warning says, the remaining node refuses commands, with `CLUSTERQUORUM`.
    nodes[1].child.kill().unwrap();
    let start = Instant::now();
    loop {
        let answer = first.call("SET greeting again").await;
        if answer.starts_with("-CLUSTERQUORUM") {
            break;
        }
        assert!(start.elapsed() < LIMIT, "{answer}");
    }
}

#[tokio::test]
async fn the_three_node_files_survive_the_failure_of_one() {
    let place = Place::new();
    let mut nodes = start(&place, "three-nodes", 3).await;
    assert!(!nodes[0].log().contains("survive no failure"));
    let mut first = Client::new(&place, 1).await;
    for key in 0..100 {
        assert_eq!(first.call(&format!("SET key-{key} {key}")).await, "+OK");
    }
    nodes[2].child.kill().unwrap();
    let mut second = Client::new(&place, 2).await;
    for key in 0..100 {
        let start = Instant::now();
        while second.call(&format!("GET key-{key}")).await != key.to_string() {
            assert!(start.elapsed() < LIMIT, "key-{key} is lost");
        }
    }
}

#[tokio::test]
async fn on_sigterm_a_node_hands_over_closes_connections_between_commands_and_exits_with_0() {
    let place = Place::new();
    let mut nodes = start(&place, "three-nodes", 3).await;
    let mut third = Client::new(&place, 3).await;
    for key in 0..100 {
        assert_eq!(third.call(&format!("SET key-{key} {key}")).await, "+OK");
    }
    nodes[2].signal("TERM");
    assert!(nodes[2].ended().await.success(), "{}", nodes[2].log());
    assert!(!nodes[2].log().contains("raise leave_timeout"), "{}", nodes[2].log());
    assert_eq!(third.line().await, "", "the connection is closed, not reset in the middle of a reply");
    let mut first = Client::new(&place, 1).await;
    for key in 0..100 {
        assert_eq!(first.call(&format!("GET key-{key}")).await, key.to_string());
    }
}

#[tokio::test]
async fn a_member_that_will_not_return_is_removed_with_one_command() {
    let place = Place::new();
    let mut nodes = start(&place, "three-nodes", 3).await;
    let dir = place.secrets.path();
    let forget = |name: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_mizuya-node"));
        command.args(["forget", name, "--security-dir"]).arg(dir).env("MIZUYA_CONFIG", dir.join("node-1.yaml"));
        let output = command.output().unwrap();
        let said = if output.status.success() { output.stdout } else { output.stderr };
        (output.status.success(), String::from_utf8(said).unwrap())
    };
    let known = place.name(1);
    let lost = place.name(3);
    let (done, said) = forget("cc-relay-9");
    assert!(!done && said.contains(&format!("'cc-relay-9' is not a member; members are {known}")), "{said}");
    let (done, said) = forget(&lost);
    assert!(!done && said.contains("stop it first"), "{said}");

    nodes[2].child.kill().unwrap();
    let is_silent = |status: &StatusReply| status.members.iter().any(|member| member.name == lost && !member.reachable);
    place.until(1, "missing a member", is_silent).await;
    let (done, said) = forget(&lost);
    assert!(done && said.contains(&format!("{lost} is no longer a member. The others are {known}")), "{said}");
    let mut first = Client::new(&place, 1).await;
    assert_eq!(first.call("SET greeting hello").await, "+OK");

    // The command falls back to the other nodes if the node in the settings file is not running.
    nodes[0].signal("TERM");
    nodes[0].ended().await;
    let (done, said) = forget(&known);
    assert!(done, "{said}");
    drop(nodes);
    let (done, said) = forget(&lost);
    assert!(!done && said.contains("no member of the cluster answers; start a member"), "{said}");
}

#[tokio::test]
async fn the_log_level_changes_while_the_node_runs() {
    const DETAIL: &str = "a connection to the peer port failed";
    let place = Place::new();
    let node = &start(&place, "three-nodes", 3).await[0];
    let hang_up = async || drop(TcpStream::connect(place.address(1, 3322)).await.unwrap());
    let nothing = async || ();

    node.set("log", "info,mizuya=debug");
    hang_up().await;
    node.logs("changed the log filter", nothing).await;
    assert!(!node.log().contains(DETAIL), "{}", node.log());
    node.logs(DETAIL, hang_up).await;

    node.set("log", "mizuya=loud");
    node.logs("not a valid filter; keeping the previous filter", nothing).await;
    node.logs(DETAIL, hang_up).await;

    node.set("log", "info");
    node.logs("changed the log filter", nothing).await;
    let before = node.log().matches(DETAIL).count();
    hang_up().await;
    // This is logged later than the connection's end would be.
    node.set("log", "mizuya=loud");
    node.logs("not a valid filter; keeping the previous filter", nothing).await;
    assert_eq!(node.log().matches(DETAIL).count(), before, "{}", node.log());
}

#[test]
fn without_secrets_the_program_says_how_to_create_them() {
    let output = Command::new(env!("CARGO_BIN_EXE_mizuya-node")).env_remove("MIZUYA_CONFIG").output().unwrap();
    assert!(!output.status.success());
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("mizuya-node init-secrets DIR"), "{said}");
}

#[test]
fn check_config_accepts_every_shipped_file() {
    for file in ["two-nodes/cc-relay-1", "two-nodes/cc-relay-2", "three-nodes/cc-relay-1", "three-nodes/cc-relay-3"] {
        let file = shipped(file);
        let output = Command::new(env!("CARGO_BIN_EXE_mizuya-node")).arg("check-config").arg(&file).output().unwrap();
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
        let mut command = Command::new(env!("CARGO_BIN_EXE_mizuya-node"));
        let output = command.arg("check-config").arg(shipped(&format!("cc-relay/{file}"))).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains(expected) && output.status.success() == (file != "client"), "{file}: {said}");
    }
}

#[tokio::test]
async fn the_two_node_files_of_cc_relay_form_a_cluster_and_log_at_their_level() {
    let place = Place::new();
    let text = |member| cc_relay_file(&format!("two-nodes-{member}")) + "logging:\n  level: debug\n";
    let nodes = [1, 2].map(|member| Node::with_cc_relay_file(&place, &text(member), member));
    for node in &nodes {
        node.ready(&place).await;
    }
    assert_eq!(Client::new(&place, 1).await.call("SET greeting hello").await, "+OK");
    assert_eq!(Client::new(&place, 2).await.call("GET greeting").await, "hello");
    let hang_up = async || drop(TcpStream::connect(place.address(1, 3322)).await.unwrap());
    nodes[0].logs("DEBUG", hang_up).await;
}

#[tokio::test]
async fn a_single_node_stays_within_max_cost_and_counts_larger_values_for_doctor() {
    let place = Place::new();
    let node = Node::with_cc_relay_file(&place, &cc_relay_file("single").replace("104857600", "50000"), 1);
    node.ready(&place).await;
    let mut client = Client::new(&place, 1).await;
    let value = "x".repeat(50_001);
    for write in ["SET large", "DM.PUT cc-relay large"] {
        assert!(client.call(&format!("{write} {value}")).await.starts_with("-OOM"), "{write}");
    }
    assert_eq!(client.call("GET large").await, "$-1");
    for key in 0..100 {
        assert_eq!(client.call(&format!("SET key-{key} {}", &value[..1000])).await, "+OK");
    }
    let is_reported = |status: &StatusReply| {
        let mut totals = status.members.iter().filter_map(|member| member.totals);
        totals.any(|totals| totals.oversized_values == 2 && totals.evictions > 0 && totals.bytes <= 50_000)
    };
    place.until(1, "within max_cost", is_reported).await;

    // The file is read again, and the warnings are not repeated.
    node.set("log", "info,mizuya=debug");
    node.logs("changed the log filter", async || ()).await;
    let counts =
        ["num_counters", "buffer_items"].map(|name| node.log().matches(&format!("{name} has no effect")).count());
    assert_eq!(counts, [1, 1], "{}", node.log());
}

#[tokio::test]
async fn a_disabled_node_counts_its_misses() {
    let place = Place::new();
    let node = Node::with_cc_relay_file(&place, &cc_relay_file("disabled"), 1);
    node.ready(&place).await;
    let mut client = Client::new(&place, 1).await;
    for (command, reply) in
        [("SET a 1", "+OK"), ("GET a", "$-1"), ("MULTI", "+OK"), ("GET a", "+QUEUED"), ("EXEC", "*1")]
    {
        assert_eq!(client.call(command).await, reply);
    }
    assert_eq!(Client::new(&place, 1).await.call("MGET a b").await, "*2");
    let (_, metrics) = http(place.address(1, 8080), "/metrics").await;
    let misses = metrics.lines().find(|line| line.starts_with("mizuya_misses_total"));
    assert!(misses.is_some_and(|line| line.ends_with(" 4")), "{misses:?}");
}

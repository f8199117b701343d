//! A connection that ends leaves no half of a transaction or script (rule C9, closed sockets; rule L2, shutdown).

use std::{fs, io::Write, net::TcpStream, thread, time::Duration};

use mizuya_settings::{Auth, Isolation, Mode, Settings};
use mizuya_testkit::{Answer, Client, Cluster, Process, Redis, Words, parse, wait_until};
use socket2::SockRef;

/// Too many for an atomic transaction, so the commands run one by one.
const KEYS: usize = 8000;

/// How a client leaves.
#[derive(Clone, Copy, Debug)]
enum Exit {
    Close,
    Reset,
}

impl Exit {
    fn leave(self, client: Client) {
        if matches!(self, Self::Reset) {
            SockRef::from(client.socket()).set_linger(Some(Duration::ZERO)).unwrap();
        }
        drop(client);
    }
}

fn sets(count: usize) -> Vec<Words> {
    (0..count).flat_map(|key| parse(&format!("SET {key} 1"))).collect()
}

/// Sends `MULTI` and the commands, and reads their replies.
fn queue(client: &mut Client, commands: &[Words]) {
    client.expect(&[("MULTI", "+OK")]);
    assert!(client.pipeline(commands).iter().all(|reply| reply.text == "+QUEUED"));
}

#[track_caller]
fn until_keys(client: &mut Client, count: usize) {
    client.ask_until("DBSIZE", |reply| reply == format!(":{count}\r\n"));
}

fn leave_after_exec(connect: impl Fn() -> Client) {
    let mut observer = connect();
    for exit in [Exit::Close, Exit::Reset] {
        let mut client = connect();
        queue(&mut client, &sets(KEYS));
        client.write(b"EXEC\r\n");
        exit.leave(client);
        until_keys(&mut observer, KEYS);
        observer.expect(&[("FLUSHALL", "+OK")]);
    }
}

#[test]
fn a_long_transaction_is_executed_although_its_client_has_left() {
    let cluster = Cluster::new(3).started();
    leave_after_exec(|| cluster.client(1));
}

#[test]
#[ignore = "needs Redis"]
fn redis_executes_a_long_transaction_although_its_client_has_left() {
    let redis = Redis::start();
    leave_after_exec(|| redis.client());
}

/// The pipeline fits into the socket's buffer, so all of it has arrived when the client leaves.
#[test]
fn a_pipeline_is_executed_although_its_client_has_left() {
    for isolation in [Isolation::Auto, Isolation::Strict] {
        let cluster = Cluster::new(3).with(move |settings| Settings { isolation, ..settings }).started();
        let [near, far] = [1, 2].map(|member| cluster.key_of(member));
        let mut observer = cluster.client(1);
        let mut pipeline = format!("PING\r\nGET {far}\r\nMGET {near} {far}\r\nGET {far}\r\n");
        pipeline.extend((0..2000).map(|key| format!("SET {key} 1\r\n")));
        pipeline.push_str("EVAL \"redis.call('SET', 'a', 1) redis.call('SET', 'b', 1)\" 0\r\nRENAME a c\r\n");
        pipeline.push_str("MULTI\r\nSET d 1\r\nSET e 1\r\nEXEC\r\nSET last 1\r\n");
        for exit in [Exit::Close, Exit::Reset] {
            observer.expect(&[("FLUSHALL", "+OK"), (&format!("SETRANGE {far} 2000000 x"), ":")]);
            let mut client = cluster.client(1);
            // A connection that is reset before it is accepted is never read.
            client.expect(&[("PING", "+PONG")]);
            client.write(pipeline.as_bytes());
            exit.leave(client);
            until_keys(&mut observer, 2006);
            observer.expect(&[("EXISTS b c d e last", ":5")]);
            observer.ask_until("CLIENT LIST", |list| list.matches("id=").count() == 1);
        }
    }
}

/// Begins a transaction that stalls before its writes, because its client doesn't read. One more command follows it.
fn stall_in_transaction(client: &mut Client) {
    client.expect(&[("SETRANGE long 1000000 x", ":")]);
    let commands = [parse(&"GET long\n".repeat(200)), sets(KEYS)].concat();
    queue(client, &commands);
    client.write(b"EXEC\r\nSET later 1\r\n");
    assert_eq!(client.answer(), Answer::Line(&format!("*{}", commands.len())));
}

#[track_caller]
fn check_only_the_transaction_has_finished(observer: &mut Client) {
    observer.ask_until("CLIENT LIST", |list| list.matches("id=").count() == 1);
    observer.expect(&[("DBSIZE", &format!(":{}", KEYS + 1)), ("EXISTS later", ":0")]);
}

#[test]
fn a_killed_connection_finishes_its_transaction_and_starts_nothing_else() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    stall_in_transaction(&mut client);
    let mut observer = cluster.client(2);
    observer.expect(&[("CLIENT KILL TYPE normal", ":1")]);
    check_only_the_transaction_has_finished(&mut observer);
}

#[test]
fn a_removed_user_finishes_its_transaction_and_loses_its_idle_connections() {
    let users = tempfile::tempdir().unwrap();
    for user in ["default", "app"] {
        fs::write(users.path().join(user), "old").unwrap();
    }
    let auth = Auth { dir: Some(users.path().to_string_lossy().into_owned()), ..Auth::default() };
    let cluster = Cluster::new(1).with(move |settings| Settings { auth: auth.clone(), ..settings }).started();
    let log_in = |user: &str| {
        let mut client = cluster.client(1);
        client.expect(&[(&format!("AUTH {user} old"), "+OK")]);
        client
    };
    let [mut observer, mut idle, mut busy] = ["default", "app", "app"].map(log_in);
    stall_in_transaction(&mut busy);
    fs::remove_file(users.path().join("app")).unwrap();
    assert_eq!(idle.rest(), b"");
    check_only_the_transaction_has_finished(&mut observer);
}

#[test]
fn a_shutdown_finishes_the_transaction_of_a_client_that_does_not_read() {
    let mut cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    stall_in_transaction(&mut client);
    cluster.stop(1);
    check_only_the_transaction_has_finished(&mut cluster.client(2));
}

/// Sends a pipeline of `first` and long reads, stops node 1, and reads for longer than a closing port starts commands.
/// Returns the number of replies. Panics if the last one is incomplete.
fn read_slowly_during_shutdown(cluster: &mut Cluster, first: &str) -> usize {
    let mut client = cluster.client(1);
    (0..20).for_each(|key| client.expect(&[(&format!("SETRANGE {key} 15000 x"), ":")]));
    let pairs = (0..3000).flat_map(|number| parse(&format!("{first}\nGET {}", number % 20)));
    client.send_all(&pairs.collect::<Vec<_>>());
    client.receive();
    cluster.terminate(1);
    let mut replies = 1;
    while client.receive_unless_closed().is_some() {
        replies += 1;
        thread::sleep(Duration::from_millis(3));
    }
    assert!(cluster.exited(1).success());
    replies
}

#[test]
fn a_shutdown_sends_a_slow_reader_the_reply_to_each_executed_command() {
    let mut cluster = Cluster::new(3).started();
    let replies = read_slowly_during_shutdown(&mut cluster, "INCR counter");
    assert_eq!(cluster.client(2).ask_strings("GET counter"), [replies.div_ceil(2).to_string()]);
}

/// All commands are answered at once, so only their replies keep the connection open.
#[test]
fn a_single_node_finishes_its_last_replies_before_it_exits() {
    let mut cluster = Cluster::new(1).started();
    read_slowly_during_shutdown(&mut cluster, "PING");
}

/// The node has written all replies, but most are still in its kernel. A command to a closed socket would reset it.
#[test]
fn a_shutdown_delivers_the_replies_of_a_slow_reader_that_keeps_sending() {
    let mut cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    SockRef::from(client.socket()).set_recv_buffer_size(16 << 10).unwrap();
    client.expect(&[("SETRANGE long 4000 x", ":")]);
    client.send_all(&parse(&"GET long\nINCR counter\n".repeat(100)));
    client.receive();
    cluster.terminate(1);
    let mut counted = None;
    while let Some(reply) = client.receive_unless_closed() {
        counted = reply.text.strip_prefix(':').map(str::to_owned).or(counted);
        let _ = client.socket().write_all(b"INCR counter\r\n");
        thread::sleep(Duration::from_millis(20));
    }
    assert!(cluster.exited(1).success());
    assert_eq!(cluster.client(2).ask_strings("GET counter"), [counted.unwrap()]);
}

/// `DBSIZE` makes the scripts too large for isolation, so their first write is visible at once.
#[test]
fn a_shutdown_waits_for_a_script_that_has_written() {
    /// Longer than any time for which a closing port waits for its clients.
    const RUNS_ON: Duration = Duration::from_secs(6);
    let mut cluster = Cluster::new(3).started();
    let script = "redis.call('DBSIZE') redis.call('SET', 'begun', 1) while not redis.call('GET', 'go') do end \
        return redis.call('SET', 'done', 1)";
    let mut client = cluster.client(1);
    client.send_all(&parse(&format!("EVAL \"{script}\" 0")));
    let mut observer = cluster.client(2);
    until_keys(&mut observer, 1);
    cluster.terminate(1);
    wait_until(
        "the port is closed",
        || Client::try_connect(cluster.client_address(1)).is_err(),
        |is_closed| *is_closed,
    );
    thread::sleep(RUNS_ON);
    observer.expect(&[("SET go 1", "+OK")]);
    assert_eq!(client.rest(), b"+OK\r\n");
    assert!(cluster.exited(1).success());
    observer.expect(&[("EXISTS done", ":1")]);
}

/// Runs in steps for 2.5 s. Writes `begun` all the while, and `done` at the end.
const SLOW_SCRIPT: &str = "redis.call('DBSIZE') redis.call('SET', 'timer', 1, 'PX', 2500) \
    repeat redis.call('SET', 'begun', 1) until not redis.call('GET', 'timer') return redis.call('SET', 'done', 1)";

#[test]
fn the_last_snapshot_has_all_of_a_script_that_ran_at_the_signal() {
    let single = |settings| Settings { mode: Mode::Single, ..settings };
    let mut cluster = Cluster::new(1).with(single).with_volumes().started();
    let mut client = cluster.client(1);
    client.send_all(&parse(&format!("EVAL \"{SLOW_SCRIPT}\" 0")));
    cluster.client(1).ask_until("EXISTS begun", |reply| reply == ":1\r\n");
    cluster.restart(1);
    assert_eq!(client.rest(), b"+OK\r\n");
    cluster.client(1).expect(&[("EXISTS begun done", ":2")]);
}

/// The script outlasts `leave_timeout`, and needs the other nodes, which have nothing else to wait for.
#[test]
fn nodes_that_all_stop_finish_a_script_and_can_then_lose_a_volume() {
    let impatient = |settings| Settings { leave_timeout: Duration::from_secs(2), ..settings };
    let mut cluster = Cluster::new(3).with(impatient).with_volumes().started();
    let mut client = cluster.client(1);
    client.pipeline(&sets(100));
    client.send_all(&parse(&format!("EVAL \"{SLOW_SCRIPT}\" 0")));
    cluster.client(2).ask_until("EXISTS begun", |reply| reply == ":1\r\n");
    (1..=3).for_each(|member| cluster.terminate(member));
    assert_eq!(client.rest(), b"+OK\r\n");
    for member in 1..=3 {
        assert!(cluster.exited(member).success());
    }
    fs::remove_dir_all(cluster.volume(1)).unwrap();
    (1..=3).for_each(|member| cluster.start(member));
    cluster.settled();
    let mut client = cluster.client(1);
    let keys: Vec<String> = (0..100).map(|key| key.to_string()).collect();
    client.expect(&[(&format!("EXISTS begun done {}", keys.join(" ")), ":102"), ("EXISTS timer", ":0")]);
    // `timer` expired just before the snapshots, and counts until it is removed.
    until_keys(&mut client, 102);
}

#[test]
fn a_write_is_executed_although_its_connection_was_reset_before_the_node_accepted_it() {
    let cluster = Cluster::new(1);
    let _node = Process::start(&cluster.single());
    cluster.until_ready(1);
    let mut observer = cluster.client(1);
    let address = observer.socket().peer_addr().unwrap();
    // A busy machine may make a round's writes late (rule C10, late writes).
    let round = || {
        observer.expect(&[("FLUSHALL", "+OK")]);
        for key in 0..30 {
            let mut socket = TcpStream::connect(address).unwrap();
            SockRef::from(&socket).set_linger(Some(Duration::ZERO)).unwrap();
            socket.write_all(format!("SET {key} 1\r\n").as_bytes()).unwrap();
        }
        thread::sleep(Duration::from_millis(200));
        observer.ask("DBSIZE")
    };
    wait_until("a round loses no write", round, |keys| keys == ":30\r\n");
}

//! Users, TLS and limits of the client port, with Redis' own client.

use std::{
    collections::BTreeSet,
    fs,
    io::Write,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use mizuya_node::security::init_secrets;
use mizuya_settings::{Auth, ClientLimits, Drill, KeyRule, MapSettings, Settings, Tls};
use mizuya_testkit::{Client, frame};

use crate::embedded::{Embedded, single};

fn settings(auth: Auth, tls: Tls) -> Settings {
    Settings { auth, tls, ..single() }
}

/// Creates the users, among them `default` with the password `one`, and `app`, which may use only the keys `app:…`. The
/// permissions of `forgotten` are stored under a misspelled name.
fn users(dir: &Path) -> Auth {
    fs::write(dir.join("default"), "one\n").unwrap();
    fs::write(dir.join("app"), "two\r\nthree\n\n").unwrap();
    fs::write(dir.join("writer"), "four\n").unwrap();
    fs::write(dir.join("forgotten"), "five\n").unwrap();
    // As in a mounted Secret.
    fs::create_dir(dir.join("..data")).unwrap();
    let permissions = [
        ("app", "~app:* %R~shared +@read +set +client|id"),
        ("default", "user default on sanitize-payload ~* &* +@all"),
        ("forgoten", "~* +@all"),
        ("writer", "%W~inbox +@all"),
    ];
    Auth {
        dir: Some(dir.to_string_lossy().into_owned()),
        anonymous: false,
        permissions: permissions.map(|(name, rules)| (name.to_owned(), rules.to_owned())).into(),
    }
}

/// The user `app` has the password `one` and these rules. `default` has the password `two`, and may do everything.
fn node_with_app_user(dir: &Path, rules: &str) -> Embedded {
    fs::write(dir.join("app"), "one").unwrap();
    fs::write(dir.join("default"), "two").unwrap();
    let permissions = [("app", rules), ("default", "~* +@all")];
    let auth = Auth {
        dir: Some(dir.to_string_lossy().into_owned()),
        anonymous: false,
        permissions: permissions.map(|(name, rules)| (name.to_owned(), rules.to_owned())).into(),
    };
    Embedded::with(settings(auth, Tls::default()))
}

#[test]
fn a_script_may_do_what_its_user_may() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_app_user(dir.path(), "~app:* +@read +eval +evalsha +script");
    let mut client = node.client();
    let no_key = "-NOPERM this user has no permissions to access one of the keys used as arguments";
    let no_command = "-NOPERM this user has no permissions to run the";
    for (command, reply) in [
        ("AUTH two", "+OK"),
        ("MSET app:{1}a x {1}b y", "+OK"),
        ("AUTH app one", "+OK"),
        ("EVAL \"return redis.call('GET', KEYS[1])\" 1 app:{1}a", "$1\r\nx"),
        // The script uses a key that it doesn't declare.
        ("EVAL \"return redis.call('GET', '{1}b')\" 1 app:{1}a", no_key),
        ("EVAL \"return redis.call('GET', KEYS[1])\" 1 {1}b", no_key),
        ("EVAL \"return redis.call('DEL', KEYS[1])\" 1 app:{1}a", no_command),
        ("EVAL \"#!permissions ~* +@all\\nreturn redis.call('GET', '{1}b')\" 1 app:{1}a", "-ERR Unexpected engine"),
        // Scripts without keys run on the client's node.
        ("EVAL \"return redis.call('GET', '{1}b')\" 0", no_key),
        ("EVAL \"return redis.call('SUNION', 'app:a', '{1}b')\" 0", no_key),
        ("EVAL \"return redis.call('DM.GET', 'map', 'app:{1}a')\" 0", no_key),
        ("EVAL \"return redis.call('DM.GET', 'cc-relay', KEYS[1])\" 1 app:{1}a", "$1\r\nx"),
        ("AUTH two", "+OK"),
        ("EVAL \"return redis.call('DEL', '{1}b')\" 1 app:{1}a", ":1"),
    ] {
        let answer = client.ask(command);
        assert!(answer.starts_with(reply), "{command}: {answer}");
    }
}

/// From its second run on, a script of one partition takes a shorter path.
#[test]
fn a_script_that_has_run_before_gets_the_rights_and_the_database_of_each_caller() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_app_user(dir.path(), "~app:* +@all");
    let mut client = node.client();
    let source = "return redis.call(ARGV[1], ARGV[2])";
    let sha = mizuya_script::sha(source.as_bytes());
    for (command, reply) in [
        ("AUTH two".to_owned(), "+OK"),
        (format!("EVAL \"{source}\" 1 app:{{1}} INCR {{1}}b"), ":1"),
        (format!("EVALSHA {} 1 app:{{1}} INCR {{1}}b", sha.to_uppercase()), ":2"),
        (format!("EVALSHA_RO {sha} 1 app:{{1}} INCR {{1}}b"), "-ERR Write commands are not allowed"),
        (format!("EVALSHA {sha} 9 app:{{1}}"), "-ERR Number of keys can't be greater"),
        ("SELECT 1".to_owned(), "+OK"),
        (format!("EVALSHA {sha} 1 app:{{1}} INCR {{1}}b"), ":1"),
        ("SELECT 0".to_owned(), "+OK"),
        ("AUTH app one".to_owned(), "+OK"),
        (format!("EVALSHA {sha} 1 app:{{1}} INCR {{1}}b"), "-NOPERM"),
        (format!("EVALSHA {sha} 1 app:{{1}} INCR app:{{1}}"), ":1"),
        ("AUTH two".to_owned(), "+OK"),
        (format!("EVALSHA {sha} 1 app:{{1}} INCR {{1}}b"), ":3"),
        ("SCRIPT FLUSH".to_owned(), "+OK"),
        (format!("EVALSHA {sha} 1 app:{{1}} INCR {{1}}b"), "-NOSCRIPT"),
    ] {
        let answer = client.ask(&command);
        assert!(answer.starts_with(reply), "{command}: {answer}");
    }
}

/// Redis lists all keys to such a user (redis/redis#8152, valkey-io/valkey#370).
#[test]
fn commands_that_list_keys_hide_those_that_the_user_may_not_read() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_app_user(dir.path(), "~* resetkeys ~app:* %R~shared %W~inbox ~carts/app:* +@all");
    let mut admin = node.client();
    admin.expect(&[("AUTH two", "+OK"), ("SET inbox x", "+OK")]);
    for number in 0..2000 {
        admin.expect(&[(&format!("SET secret:{number} x"), "+OK")]);
    }
    let mut app = node.client();
    app.expect(&[("AUTH app one", "+OK"), ("RANDOMKEY", "$-1"), ("KEYS *", "*0")]);

    let writes =
        ["MSET app:1 x app:2 x shared x", "DM.PUT carts app:7 x", "DM.PUT carts secret x", "DM.PUT orders app:8 x"];
    admin.expect(&writes.map(|write| (write, "+OK")));
    let readable = BTreeSet::from(["app:1", "app:2", "shared"].map(str::to_owned));
    assert_eq!(app.scan_all("SCAN", ""), readable);
    assert_eq!(app.scan_all("DM.SCAN 0 cc-relay", ""), readable);
    assert_eq!(app.scan_all("SCAN", "MATCH secret:*").len(), 0);
    assert_eq!(app.scan_all("DM.SCAN 0 carts", ""), ["app:7".to_owned()].into());
    assert_eq!(app.scan_all("DM.SCAN 0 orders", "").len(), 0);
    app.expect(&[("MULTI", "+OK"), ("KEYS *", "+QUEUED")]);
    for command in [
        "EXEC",
        "KEYS *",
        "EVAL \"return redis.call('KEYS', '*')\" 1 app:1",
        "EVAL \"return redis.call('SCAN', 0, 'COUNT', 10000)[2]\" 0",
    ] {
        assert_eq!(BTreeSet::from_iter(app.ask_strings(command)), readable, "{command}");
    }
    for command in ["RANDOMKEY", "EVAL \"return redis.call('RANDOMKEY')\" 0"] {
        for _ in 0..10 {
            let key = app.ask_strings(command).remove(0);
            assert!(readable.contains(&key), "{command}: {key}");
        }
    }
    app.expect(&[("STATS", "-NOPERM 'stats' shows key names"), ("ACL LOG", "-NOPERM 'acl' shows key names")]);
    assert_eq!(admin.scan_all("SCAN", "COUNT 1000").len(), 2004);
}

#[test]
fn permissions_hold_for_olric_commands() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_app_user(dir.path(), "~app:* ~carts/* %R~prices/* %W~inbox/* +@all -dm.decr");
    let mut client = node.client();
    client.expect(&[("CLUSTER.MEMBERS", "-NOAUTH"), ("AUTH app one", "+OK"), ("CLUSTER.MEMBERS", "*1")]);
    for (command, maps_that_allow) in [
        ("DM.GET MAP k", "carts prices"),
        ("DM.PUT MAP k 1", "carts inbox"),
        ("DM.DEL MAP k", "carts inbox"),
        ("DM.EXPIRE MAP k 1", "carts inbox"),
        ("DM.PEXPIRE MAP k 1", "carts inbox"),
        ("DM.DESTROY MAP", "carts inbox"),
        ("DM.GETPUT MAP k 1", "carts"),
        ("DM.CAS MAP k 1 2", "carts"),
        ("DM.INCR MAP k 1", "carts"),
        ("DM.INCRBYFLOAT MAP k 1", "carts"),
        ("DM.LOCK MAP lock 1", "carts"),
        ("DM.LOCKLEASE MAP lock 00 1", "carts"),
        ("DM.PLOCKLEASE MAP lock 00 1", "carts"),
        ("DM.UNLOCK MAP lock 00", "carts"),
        ("DM.DECR MAP k 1", ""),
    ] {
        for map in ["carts", "prices", "inbox", "other", "cc-relay"] {
            let reply = client.ask_text(&command.replace("MAP", map));
            assert_eq!(!reply.starts_with("-NOPERM"), maps_that_allow.contains(map), "{command} in {map}: {reply}");
        }
    }
}

#[test]
fn a_user_reaches_only_its_databases() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_with_app_user(dir.path(), "~* db=0 +@all");
    let mut client = node.client();
    for (command, reply) in [
        ("AUTH two", "+OK"),
        ("SELECT 1", "+OK"),
        ("SET secret x", "+OK"),
        // The connection keeps its database when the user changes.
        ("AUTH app one", "+OK"),
        ("GET secret", "-NOPERM"),
        ("FLUSHDB", "-NOPERM"),
        ("SELECT 0", "+OK"),
        ("SET own y", "+OK"),
        // The replies of these commands could name keys of other databases.
        ("HOTKEYS GET", "-NOPERM 'hotkeys' shows key names"),
        ("SLOWLOG GET", "-NOPERM 'slowlog' shows key names"),
        ("ACTIVITY", "-NOPERM 'activity' shows key names"),
        ("SLOWLOG LEN", ":"),
        ("SELECT 1", "-NOPERM"),
        ("COPY own secret DB 1 REPLACE", "-NOPERM"),
        ("FLUSHALL", "-NOPERM"),
        ("EVAL \"redis.call('SELECT', 1) return redis.call('GET', 'secret')\" 0", "-NOPERM"),
        ("MULTI", "+OK"),
        ("SELECT 1", "-NOPERM"),
        ("FLUSHDB", "+QUEUED"),
        ("EXEC", "-EXECABORT"),
        ("AUTH two", "+OK"),
        ("SELECT 1", "+OK"),
        ("GET secret", "$1\r\nx"),
        ("HOTKEYS GET", "*1"),
    ] {
        let answer = client.ask(command);
        assert!(answer.starts_with(reply), "{command}: {answer}");
    }
}

#[test]
fn users_log_in_and_do_what_they_may_as_in_redis() {
    let dir = tempfile::tempdir().unwrap();
    let node = Embedded::with(settings(users(dir.path()), Tls::default()));
    let mut client = node.client();
    for (command, reply) in [
        ("PING", "-NOAUTH Authentication required.\r\n"),
        ("GET a", "-NOAUTH Authentication required.\r\n"),
        ("AUTH two", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
        ("AUTH nobody one", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
        ("HELLO 3 AUTH app one", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
        ("AUTH app two", "+OK\r\n"),
        ("SET app:1 x", "+OK\r\n"),
        ("MGET app:1 shared", "*2\r\n$1\r\nx\r\n$-1\r\n"),
        ("SET shared x", "-NOPERM this user has no permissions to access one of the keys used as arguments\r\n"),
        ("MGET app:1 b", "-NOPERM this user has no permissions to access one of the keys used as arguments\r\n"),
        ("FLUSHALL", "-NOPERM this user has no permissions to run the 'flushall' command\r\n"),
        ("CLIENT LIST", "-NOPERM this user has no permissions to run the 'client|list' command\r\n"),
        ("ACL WHOAMI", "-NOPERM this user has no permissions to run the 'acl|whoami' command\r\n"),
        ("AUTH app three", "+OK\r\n"),
        ("AUTH one", "+OK\r\n"),
        ("ACL WHOAMI", "$7\r\ndefault\r\n"),
        ("FLUSHALL", "+OK\r\n"),
        ("ACL USERS", "*4\r\n$3\r\napp\r\n$7\r\ndefault\r\n$9\r\nforgotten\r\n$6\r\nwriter\r\n"),
        ("ACL DRYRUN forgotten GET a", "$53\r\nThis user has no permissions to run the 'get' command\r\n"),
        ("ACL DRYRUN writer SET inbox 1 EX 60", "+OK\r\n"),
        ("ACL GETUSER nobody", "$-1\r\n"),
        (
            "ACL GETUSER app",
            "*12\r\n$5\r\nflags\r\n*1\r\n$2\r\non\r\n$9\r\npasswords\r\n*0\r\n$8\r\ncommands\r\n$28\r\n-@all +@read +set +client|id\r\n\
             $4\r\nkeys\r\n$16\r\n~app:* %R~shared\r\n$8\r\nchannels\r\n$0\r\n\r\n$9\r\nselectors\r\n*0\r\n",
        ),
        ("ACL CAT transaction", "*5\r\n$7\r\ndiscard\r\n$4\r\nexec\r\n$5\r\nmulti\r\n$7\r\nunwatch\r\n$5\r\nwatch\r\n"),
        ("ACL DRYRUN app GET app:1", "+OK\r\n"),
        ("ACL DRYRUN app HELLO 3", "+OK\r\n"),
        ("ACL DRYRUN app CLIENT LIST", "$61\r\nThis user has no permissions to run the 'client|list' command\r\n"),
        ("RESET", "+RESET\r\n"),
        ("PING", "-NOAUTH Authentication required.\r\n"),
    ] {
        assert_eq!(client.ask(command), reply, "{command}");
    }
    assert!(client.ask("HELLO 3").starts_with("-NOAUTH HELLO must be called with the client already"));
    assert!(client.ask("HELLO 3 AUTH default one").starts_with('%'));
    let log = client.ask("ACL LOG");
    for wanted in ["flushall", "client|list", "shared", "nobody", "username"] {
        assert!(log.contains(wanted), "{wanted} is not in {log}");
    }
    assert!(!log.contains("two"), "{log}");
    let list = client.ask("ACL LIST");
    assert!(list.contains("user app on ~app:* %R~shared +@read +set +client|id"), "{list}");
}

#[test]
fn a_secret_with_one_login_has_one_user() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("username"), "shop").unwrap();
    fs::write(dir.path().join("password"), "two").unwrap();
    let auth = Auth { dir: Some(dir.path().to_string_lossy().into_owned()), ..Auth::default() };
    let node = Embedded::with(settings(auth, Tls::default()));
    let mut client = node.client();
    for (command, reply) in [
        ("AUTH username shop", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
        ("AUTH password two", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
        ("AUTH shop two", "+OK\r\n"),
        ("SET a 1", "+OK\r\n"),
    ] {
        assert_eq!(client.ask(command), reply, "{command}");
    }
}

#[test]
fn a_stranger_can_send_only_short_requests() {
    let dir = tempfile::tempdir().unwrap();
    let node = Embedded::with(settings(users(dir.path()), Tls::default()));
    let mut client = node.client();
    let login_and_more = format!("AUTH one\r\n*3\r\n$3\r\nSET\r\n$1\r\na\r\n$20000\r\n{}\r\n", "x".repeat(20_000));
    client.write(login_and_more.as_bytes());
    assert_eq!(client.take(10), b"+OK\r\n+OK\r\n");
    let mut stranger = node.client();
    stranger.write(b"*2\r\n$4\r\nAUTH\r\n$20000\r\n");
    assert!(stranger.rest().starts_with(b"-ERR Protocol error: invalid bulk length: 20000 bytes exceed the"));
}

#[test]
fn a_stranger_that_reads_nothing_takes_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let node = Embedded::with(settings(users(dir.path()), Tls::default()));
    let stranger = node.client();
    let mut client = node.client();
    assert_eq!(client.ask("AUTH one"), "+OK\r\n");
    // The write blocks until the node ends.
    thread::spawn(move || stranger.socket().write_all("PING\r\n".repeat(2 << 20).as_bytes()));
    let held = |line: &str| line.split_once("omem=")?.1.split_once(' ')?.0.parse::<usize>().ok();
    let mut most = 0;
    for _ in 0..20 {
        thread::sleep(Duration::from_millis(25));
        let list = client.ask("CLIENT LIST");
        most = list.lines().filter_map(held).max().max(Some(most)).unwrap();
    }
    assert!((1..64 << 10).contains(&most), "{most}");
}

#[test]
fn passwords_and_users_change_while_clients_are_connected() {
    let dir = tempfile::tempdir().unwrap();
    let node = Embedded::with(settings(Auth { anonymous: true, ..users(dir.path()) }, Tls::default()));
    let mut client = node.client();
    let mut app = node.client();
    assert_eq!(client.ask("ACL WHOAMI"), "$7\r\ndefault\r\n");
    assert_eq!(app.ask("AUTH app two"), "+OK\r\n");
    fs::write(dir.path().join("default"), "one\nnew\n").unwrap();
    client.ask_until("AUTH new", |reply| reply == "+OK\r\n");
    assert_eq!(client.ask("AUTH one"), "+OK\r\n");
    // An unusable change adds nothing, but the removed user is gone, and so is its connection.
    fs::write(dir.path().join("empty"), "\n").unwrap();
    let replacement = dir.path().join(".default");
    fs::write(&replacement, "new\nnewer").unwrap();
    fs::rename(replacement, dir.path().join("default")).unwrap();
    fs::remove_file(dir.path().join("app")).unwrap();
    app.rest();
    for (password, reply) in [("one", "-WRONGPASS"), ("newer", "-WRONGPASS"), ("new", "+OK")] {
        assert!(client.ask(&format!("AUTH {password}")).starts_with(reply), "{password}");
    }
    fs::remove_file(dir.path().join("empty")).unwrap();
    client.ask_until("AUTH newer", |reply| reply == "+OK\r\n");
}

fn redis_cli(node: &Embedded, args: &[&str]) -> String {
    let address = node.address.port().to_string();
    let output = Command::new("redis-cli").args(["-h", "127.0.0.1", "-p", &address]).args(args).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[test]
#[ignore = "needs Redis"]
fn clients_use_tls_and_may_need_a_certificate() {
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let file = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let authority = file("ca.crt");
    let certificate = file("tls.crt");
    let key = file("tls.key");
    let secure = ["--tls", "--cacert", &authority];
    let with_certificate = [&secure[..], &["--cert", &certificate, "--key", &key]].concat();
    let tls = |optional, client_certificates| Tls {
        dir: Some(dir.path().to_string_lossy().into_owned()),
        optional,
        client_certificates,
    };
    for (tls, plain, without, with) in [
        (tls(false, false), false, true, true),
        (tls(true, false), true, true, true),
        (tls(false, true), false, false, true),
    ] {
        let node = Embedded::with(settings(Auth::default(), tls.clone()));
        for (options, expected) in [(&[][..], plain), (&secure[..], without), (&with_certificate[..], with)] {
            let reply = redis_cli(&node, &[options, &["PING"]].concat());
            assert_eq!(reply == "PONG\n", expected, "{tls:?} {options:?}: {reply}");
        }
        if !plain {
            let reply = redis_cli(&node, &["PING"]);
            assert!(reply.contains("accepts only TLS connections"), "{reply}");
        }
    }
}

#[test]
fn connections_are_limited_and_idle_ones_are_closed() {
    let clients = ClientLimits { max_connections: 2, idle_timeout: Duration::from_secs(3), ..ClientLimits::default() };
    let node = Embedded::with(Settings { clients, ..settings(Auth::default(), Tls::default()) });
    let mut first = node.client();
    let mut second = node.client();
    for client in [&mut first, &mut second] {
        assert_eq!(client.ask("PING"), "+PONG\r\n");
    }
    assert_eq!(node.client().rest(), b"-ERR max number of clients reached\r\n");
    assert_eq!(first.ask("CONFIG GET timeout"), "*2\r\n$7\r\ntimeout\r\n$1\r\n3\r\n");
    assert!(first.rest().is_empty() && second.rest().is_empty());
}

fn node_whose_app_may_send_20_a_second(dir: &Path) -> Embedded {
    let mut auth = users(dir);
    auth.permissions.insert("app".to_owned(), "~* +@all".to_owned());
    let clients = ClientLimits { commands_per_second: [("app".to_owned(), 20)].into(), ..ClientLimits::default() };
    Embedded::with(Settings { clients, ..settings(auth, Tls::default()) })
}

#[test]
fn a_user_that_sends_more_commands_than_its_limit_waits_and_others_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_whose_app_may_send_20_a_second(dir.path());
    let began = Instant::now();
    let mut app = node.client();
    let mut other = node.client();
    assert_eq!(app.ask("AUTH app two"), "+OK\r\n");
    assert_eq!(other.ask("AUTH one"), "+OK\r\n");
    app.write("INCR app:1\r\n".repeat(3000).as_bytes());
    assert_eq!(app.receive().text, ":1");
    for _ in 0..1000 {
        assert_eq!(other.ask("PING"), "+PONG\r\n");
    }
    assert_at_most_20_a_second(&mut other, began);
}

#[test]
fn neither_reset_nor_a_new_connection_avoids_the_limit_of_a_user() {
    let dir = tempfile::tempdir().unwrap();
    let node = node_whose_app_may_send_20_a_second(dir.path());
    let began = Instant::now();
    let pipeline = format!("AUTH app two\r\n{}RESET\r\n", "INCR app:1\r\n".repeat(10)).repeat(20);
    let mut clients: Vec<_> = (0..20).map(|_| node.client()).collect();
    for client in &mut clients {
        client.write(pipeline.as_bytes());
        assert_eq!(client.receive().text, "+OK");
    }
    let mut other = node.client();
    assert_eq!(other.ask("AUTH one"), "+OK\r\n");
    other.ask_until("GET app:1", |count| count.lines().nth(1).is_some_and(|it| it.parse::<u32>().unwrap() > 30));
    assert_at_most_20_a_second(&mut other, began);
}

/// Checks the counter `app:1`. A user may run one second ahead of its rate.
fn assert_at_most_20_a_second(client: &mut Client, began: Instant) {
    let count: u64 = client.ask("GET app:1").lines().nth(1).unwrap().parse().unwrap();
    assert!(count <= 20 * (began.elapsed().as_secs() + 3), "{count} after {:?}", began.elapsed());
}

#[test]
fn a_drill_delays_replies_and_loses_none_also_when_the_node_closes() {
    let delay = Duration::from_millis(200);
    let drill = Drill { percent: 100, until: u64::MAX, delay, ..Drill::default() };
    let rule = KeyRule { prefix: "slow:".to_owned(), drill: Some(drill), ..KeyRule::default() };
    let maps = vec![MapSettings { rules: vec![rule], ..MapSettings::default() }];
    let node = Embedded::with(Settings { maps, ..settings(Auth::default(), Tls::default()) });
    let mut client = node.client();
    for closes in [false, true] {
        let begin = Instant::now();
        client.write(&frame(&["GET", "slow:1"]));
        thread::sleep(Duration::from_millis(10));
        client.write("PING\r\n".repeat(100).as_bytes());
        if closes {
            node.close();
        }
        let replies = ["$-1\r\n", &"+PONG\r\n".repeat(100)].concat();
        assert_eq!(client.take(replies.len()), replies.as_bytes());
        assert!(closes || begin.elapsed() >= delay);
    }
    assert!(client.rest().is_empty());
}

/// The values exceed the TLS and socket buffers, in both directions.
#[test]
#[ignore = "needs Redis"]
fn long_values_pass_through_tls() {
    let dir = tempfile::tempdir().unwrap();
    init_secrets::init(dir.path(), &["127.0.0.1".to_owned()]).unwrap();
    let tls = Tls { dir: Some(dir.path().to_string_lossy().into_owned()), ..Tls::default() };
    let node = Embedded::with(settings(Auth::default(), tls));
    let value = dir.path().join("value");
    let authority = dir.path().join("ca.crt");
    fs::write(&value, "0123456789abcdef".repeat(1 << 19)).unwrap();
    let script = format!(
        "cli='redis-cli -h 127.0.0.1 -p {} --tls --cacert {}'; $cli -x SET large < {value} && $cli GET large | head -c 8388608 \
         | cmp - {value} && for i in $(seq 9); do echo GET large; done | $cli | wc -c",
        node.address.port(),
        authority.display(),
        value = value.display(),
    );
    let output = Command::new("sh").args(["-c", &script]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(text, format!("OK\n{}\n", 9 * ((8 << 20) + 1)), "{}", String::from_utf8_lossy(&output.stderr));
}

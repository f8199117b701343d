//! Passwords, TLS, and servers that lack or forbid commands.

use std::{fs, path::Path};

use mizuya_settings::{Auth, Settings, Tls};
use mizuya_testkit::{Cluster, Redis};

use crate::{
    contents::{assert_equal, run},
    program::{Migration, one_node, url},
};

const TLS_PORT: u16 = 6380;

#[test]
#[ignore = "needs Redis"]
fn a_migration_uses_passwords_and_tls_and_needs_no_admin_command() {
    let redis = Redis::start();
    let mut source = redis.client();
    run(&mut source, "SET a 1 EX 9000\nACL SETUSER reader on >redis-secret ~* +@read +@connection +time -@dangerous");
    run(&mut source, "CONFIG SET tls-cert-file tls.crt tls-key-file tls.key tls-ca-cert-file ca.crt");
    run(&mut source, &format!("CONFIG SET tls-port {TLS_PORT}"));
    let address = format!("{}:{TLS_PORT}", redis.address().ip());
    Migration::check(&format!("rediss://{address}"), &[]).fails_with(&["--tls-ca"]);
    Migration::check(&format!("redis://{address}"), &[]).fails_with(&["rediss://"]);
    let redis_files = source.ask_strings("CONFIG GET dir").remove(1);
    let users = tempfile::tempdir().unwrap();
    fs::write(users.path().join("default"), "cache-secret").unwrap();
    let auth = Auth { dir: Some(users.path().display().to_string()), anonymous: false, ..Auth::default() };
    let secured = move |settings: Settings| {
        let tls = Tls { dir: settings.security.dir.clone(), optional: true, ..Tls::default() };
        Settings { auth: auth.clone(), tls, ..settings }
    };
    let cluster = Cluster::new(1).with(secured).started();
    let authorities = cluster.folder().join("both.crt");
    let authority = |folder: &Path| fs::read_to_string(folder.join("ca.crt")).unwrap();
    fs::write(&authorities, authority(redis_files.as_ref()) + &authority(cluster.folder())).unwrap();

    let from = format!("rediss://reader@{}:{TLS_PORT}", redis.address().ip());
    let to = format!("rediss://{}", cluster.client_address(1));
    let start = |authorities: &Path, password| {
        let mut command = Migration::command(&from, &to, &[]);
        command.arg("--tls-ca").arg(authorities);
        command.args(["--tls-cert", &format!("{redis_files}/tls.crt"), "--tls-key", &format!("{redis_files}/tls.key")]);
        Migration::spawn(command.env("MIZUYA_FROM_PASSWORD", "redis-secret").env("MIZUYA_TO_PASSWORD", password))
    };
    let untrusted = start(&cluster.folder().join("ca.crt"), "cache-secret").fails_with(&["the source", "certificate"]);
    let refused = start(&authorities, "wrong-secret").fails_with(&["the target", "WRONGPASS"]);
    let migration = start(&authorities, "cache-secret").following();
    run(&mut source, "SET b 2");
    let printed = untrusted + &refused + &migration.finish();
    assert!(!printed.contains("secret"), "{printed}");
    cluster.client(1).expect(&[("AUTH cache-secret", "+OK"), ("MGET a b", "*2 $1 1 $1 2")]);
}

#[test]
#[ignore = "needs Redis"]
fn no_error_shows_the_password_of_a_url() {
    let redis = Redis::start_with(&["--requirepass", "other"]);
    let without_hello = Redis::start_with(&["--requirepass", "hunter2", "--rename-command", "HELLO", ""]);
    let with_password = |redis: &Redis| format!("redis://:hunter2@{}", redis.address());
    let to = "redis://127.0.0.1:1";
    for (from, flags) in [
        (with_password(&redis), &[][..]),
        (with_password(&without_hello), &[]),
        ("redis://:hunter2@127.0.0.1:1".to_owned(), &[]),
        ("redis://:hunter2/x@host".to_owned(), &[]),
        ("http://:hunter2@host".to_owned(), &[]),
        (":hunter2@host".to_owned(), &[]),
        (to.to_owned(), &["cache", "redis://:hunter2@host"]),
        (to.to_owned(), &["--rate", "redis://:hunter2@host"]),
    ] {
        let printed = Migration::spawn(&mut Migration::command(&from, to, flags)).fails_with(&["error: "]);
        assert!(!printed.contains("hunter2"), "{printed}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_missing_password_or_scheme_is_named_with_its_fix() {
    let (open, guarded) = (Redis::start(), Redis::start_with(&["--requirepass", "secret"]));
    for flags in [&[][..], &["--once"]] {
        Migration::start(guarded.address(), open.address(), flags)
            .fails_with(&["needs a password: put it into MIZUYA_FROM_PASSWORD"]);
        Migration::start(open.address(), guarded.address(), flags)
            .fails_with(&["needs a password: put it into MIZUYA_TO_PASSWORD"]);
    }
    let bare = open.address().to_string();
    let forms = "a URL with its scheme, such as redis://HOST:6379, or service/NAME";
    Migration::check(&bare, &[]).fails_with(&["--from", forms]);
    Migration::spawn(&mut Migration::command(&url(open.address()), &bare, &[])).fails_with(&["--to", forms]);
}

#[test]
#[ignore = "needs Redis"]
fn a_server_without_tracking_is_copied_only_once() {
    let hidden = ["HELLO", "CLIENT", "PEXPIRETIME", "MEMORY", "CONFIG"].map(|name| ["--rename-command", name, ""]);
    let old = Redis::start_with(hidden.as_flattened());
    let cluster = one_node();
    run(&mut old.client(), "SET a 1 EX 9000\nHSET b c d");
    Migration::start(old.address(), cluster.client_address(1), &[]).fails_with(&["add --once"]);
    Migration::start(old.address(), cluster.client_address(1), &["--once"]).succeeds();
    cluster.client(1).expect(&[("HGET b c", "$1 d"), ("EXPIRE a 9100 GT", ":1"), ("TTL b", ":-1")]);
}

#[test]
#[ignore = "needs Redis"]
fn a_user_who_may_read_only_some_keys_must_name_their_prefix() {
    let redis = Redis::start();
    let cluster = one_node();
    run(&mut redis.client(), "SET app:1 a\nACL SETUSER app on >secret ~app:* +@all");
    let from = format!("redis://app:secret@{}", redis.address());
    let start = |flags| Migration::spawn(&mut Migration::command(&from, &url(cluster.client_address(1)), flags));
    let refusal = "must be allowed to read all keys, or those of --prefix";
    start(&[]).fails_with(&[refusal]);
    run(&mut redis.client(), "ACL SETUSER app ~[a-z]*");
    start(&[]).fails_with(&[refusal]);

    run(&mut redis.client(), "ACL SETUSER app resetkeys %R~*");
    start(&["--once"]).succeeds();

    let mut migration = start(&["--prefix", "app:", "--replace"]).following();
    run(&mut redis.client(), "ACL SETUSER app resetkeys ~app:1");
    migration.until_printed(refusal);
    run(&mut redis.client(), "SET app:2 b\nACL SETUSER app ~app:*");
    migration.finish();
    assert_equal(redis.address(), cluster.client_address(1));
}

#[test]
#[ignore = "needs Redis"]
fn a_cache_that_could_hide_keys_or_lost_partitions_is_refused_as_a_source() {
    let redis = Redis::start();
    let users = tempfile::tempdir().unwrap();
    let rules = [
        ("blind", "~* +@read +@connection +time"),
        ("except", "~[^C]* +@all"),
        ("dashes", "~*-* +@all"),
        ("all", "~* +@all"),
    ];
    for (user, _) in rules {
        fs::write(users.path().join(user), "secret").unwrap();
    }
    let permissions = rules.map(|(user, rules)| (user.to_owned(), rules.to_owned())).into();
    let auth = Auth { dir: Some(users.path().display().to_string()), anonymous: false, permissions };
    let cluster = Cluster::new(1).with(move |settings| Settings { auth: auth.clone(), ..settings }).started();
    let start = |user| {
        let from = format!("redis://{user}:secret@{}", cluster.client_address(1));
        Migration::spawn(&mut Migration::command(&from, &url(redis.address()), &["--once"]))
    };
    start("blind").fails_with(&["`+info`"]);
    start("except").fails_with(&["must be allowed to read all keys"]);
    start("dashes").fails_with(&["must be allowed to read all keys"]);
    start("all").succeeds();
}

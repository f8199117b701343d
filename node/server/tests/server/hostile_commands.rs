//! No command crashes a node: each hostile request gets an error through every node, and afterwards all keys are there.

use mizuya_testkit::{
    Answer, Client, Cluster,
    workload::{count, fill},
};

const KEYS: usize = 300;

#[track_caller]
fn assert_refused(client: &mut Client, request: &[&[u8]]) {
    let answer = client.call(request);
    let shown = request.iter().take(4).map(|arg| format!("{:.100}", String::from_utf8_lossy(arg))).collect::<Vec<_>>();
    assert!(
        matches!(answer, Answer::Line(line) if line.starts_with("-ERR")),
        "{shown:?}: {:.100}",
        format!("{answer:?}")
    );
}

#[test]
fn hostile_scripts_and_patterns_get_an_error_and_end_no_node() {
    let cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..KEYS);
    let scripts = include_str!("../../../script/src/hostile.txt").lines().filter(|line| !line.starts_with('#'));
    for (number, script) in scripts.enumerate() {
        assert_refused(&mut cluster.client(number as u8 % 3 + 1), &[b"EVAL_RO", script.as_bytes(), b"1", b"key"]);
    }
    let mut client = cluster.client(1);
    assert_refused(&mut client, &[b"SCRIPT", b"LOAD", format!("a = a{}", " or a".repeat(200_000)).as_bytes()]);

    // Lua hashes only every other byte of these.
    let colliding =
        (0..100_000).map(|number| format!("{number:016}").bytes().flat_map(|digit| [digit, b'x']).collect());
    let colliding: Vec<Vec<u8>> = colliding.collect();
    let mut request: Vec<&[u8]> = vec![b"EVAL", b"return #ARGV", b"1", b"key"];
    request.extend(colliding.iter().map(Vec::as_slice));
    assert_refused(&mut client, &request);

    let pattern = format!("*{}b", "a".repeat(100_000));
    assert_eq!(client.call(&[b"SADD", b"set", &vec![b'a'; 1 << 20]]), Answer::Line(":1"));
    assert_refused(&mut client, &[b"SSCAN", b"set", b"0", b"MATCH", pattern.as_bytes()]);
    assert_refused(&mut client, &[b"COMMAND", b"LIST", b"FILTERBY", b"PATTERN", pattern.as_bytes()]);
    assert_refused(&mut client, &[b"CONFIG", b"GET", pattern.as_bytes()]);

    cluster.settled();
    assert_eq!(count(cluster.client(2), 0..KEYS), KEYS);
}

#[test]
fn a_script_that_reads_more_than_a_node_can_hold_gets_an_error() {
    let cluster = Cluster::new(3).started();
    let mut client = cluster.client(1);
    for key in 0..20 {
        assert_eq!(client.call(&[b"SET", format!("long{key}").as_bytes(), &vec![b'x'; 1 << 20]]), Answer::Line("+OK"));
    }
    let script =
        b"local keys = {} for i = 1, 400 do keys[i] = 'long' .. i % 20 end return #redis.call('MGET', unpack(keys))";
    assert_refused(&mut client, &[b"EVAL", script, b"0"]);
    let peaks = [1, 2, 3].map(|member| cluster.process(member).peak_memory() >> 20);
    assert!(peaks.iter().all(|peak| *peak < 256), "the nodes took {peaks:?} MiB");
    cluster.settled();
}

/// Otherwise named maps would bypass the ACL rules for databases.
#[test]
fn named_maps_do_not_reach_other_databases() {
    let cluster = Cluster::new(1).started();
    let mut client = cluster.client(1);
    let answer = client.call(&[b"DM.GET", b"db1", b"secret"]);
    assert!(matches!(answer, Answer::Line(line) if line.starts_with("-INVALIDARGUMENT")), "{answer:?}");
}

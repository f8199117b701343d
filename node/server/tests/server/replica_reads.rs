//! With `read_from: nearest`, replicas answer hits, and clients see no difference (rules H1 to H10, reads from
//! replicas).

use std::{
    io::Write,
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use mizuya_settings::{ReadFrom, Settings, Sizing};
use mizuya_testkit::{
    Client, Cluster, frame, parse, wait_until,
    workload::{Keys, zipf},
};

const REPLICA_HITS: &str = "mizuya_replica_hits_total";

fn three_copies(read_from: ReadFrom) -> Cluster {
    Cluster::new(3).with(move |settings| Settings { replica_count: 3, read_from, ..settings })
}

/// Repeats a read through the first node until its replica has answered it. Returns that reply.
#[track_caller]
fn read_from_replica(cluster: &Cluster, client: &mut Client, read: &str) -> String {
    let hits = || cluster.metric(1, REPLICA_HITS);
    let attempt = || {
        let before = hits();
        (client.ask(read), hits() > before)
    };
    wait_until(&format!("a replica answers {read}"), attempt, |(_, is_from_replica)| *is_from_replica).0
}

#[test]
fn a_replica_gives_the_replies_of_its_primary() {
    let cluster = three_copies(ReadFrom::Nearest).started();
    let [own, key, other] = [1, 2, 3].map(|member| cluster.key_of(member));
    let [mut client, mut at_primary] = [1, 2].map(|member| cluster.client(member));
    for database in [0, 3] {
        let select = format!("SELECT {database}");
        at_primary.ask(&select);
        client.pipeline(&parse(&format!(
            "{select}\nMSET {own} a {key} b{database} {other} c\nHSET {{{key}}}h f v\nZADD {{{key}}}z 1.5 m\n\
             EXPIRE {key} 100"
        )));
        let mget = format!("MGET {own} KEY {other} {{KEY}}h");
        for read in ["GET KEY", &mget, "EXISTS KEY", "HGETALL {KEY}h", "ZRANGE {KEY}z 0 -1 WITHSCORES", "GET {KEY}h"] {
            let read = read.replace("KEY", &key);
            assert_eq!(read_from_replica(&cluster, &mut client, &read), at_primary.ask(&read), "{read}");
        }
    }
}

#[test]
fn a_pipeline_reads_its_own_writes() {
    let cluster = three_copies(ReadFrom::Nearest).started();
    let [key, other] = [2, 3].map(|member| cluster.key_of(member));
    let mut client = cluster.client(1);
    client.ask(&format!("MSET {key} old {other} old"));
    let writes = [
        "SET KEY new",
        "MSET KEY new OTHER new",
        "MULTI\nSET KEY new\nEXEC",
        "EVAL \"redis.call('SET', KEYS[1], 'new')\" 1 KEY",
        "EVAL \"redis.call('SET', ARGV[1], 'new')\" 1 OTHER KEY",
    ];
    for (write, read) in writes.iter().flat_map(|write| ["GET KEY", "MGET KEY OTHER"].map(|read| (write, read))) {
        client.ask(&format!("SET {key} old"));
        read_from_replica(&cluster, &mut client, &format!("GET {key}"));
        let pipeline = format!("{write}\n{read}").replace("KEYS", "@").replace("KEY", &key).replace('@', "KEYS");
        let reply = client.pipeline(&parse(&pipeline.replace("OTHER", &other))).pop().unwrap();
        assert_eq!(reply.items.first().unwrap_or(&reply).string(), "new", "{pipeline}");
    }
}

/// Sends commands until `is_over`, and reconnects as needed. `step` returns `None` if the connection has ended.
fn repeat(address: SocketAddr, is_over: &AtomicBool, mut step: impl FnMut(&mut Client) -> Option<()>) {
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(Duration::from_millis(20));
        let Ok(mut client) = Client::try_connect(address) else { continue };
        while !is_over.load(Ordering::Relaxed) && step(&mut client).is_some() {
            thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Returns the number in the reply, or 0 for an error.
fn ask_number(client: &mut Client, command: &str, key: usize) -> Option<u64> {
    client.socket().write_all(&frame(&[command, &format!("counter{key}")])).ok()?;
    let reply = client.receive_unless_closed()?;
    Some(reply.text.strip_prefix(':').unwrap_or(reply.string()).parse().unwrap_or(0))
}

#[test]
fn no_read_is_stale_while_nodes_pause_restart_and_join() {
    let mut cluster = three_copies(ReadFrom::Nearest).started();
    let acknowledged: &[AtomicU64; 64] = &std::array::from_fn(|_| AtomicU64::new(0));
    let is_over = &AtomicBool::new(false);
    thread::scope(|threads| {
        for address in (1..=4).map(|member| cluster.client_address(member)) {
            let mut keys = acknowledged.iter().enumerate().cycle();
            let write = move |client: &mut Client| {
                let (key, highest) = keys.next()?;
                highest.fetch_max(ask_number(client, "INCR", key)?, Ordering::SeqCst);
                Some(())
            };
            let read = |client: &mut Client| {
                acknowledged.iter().enumerate().try_for_each(|(key, highest)| {
                    let least = highest.load(Ordering::SeqCst);
                    let value = ask_number(client, "GET", key)?;
                    assert!(value == 0 || value >= least, "counter {key} is {value} after {least}");
                    Some(())
                })
            };
            threads.spawn(move || repeat(address, is_over, write));
            threads.spawn(move || repeat(address, is_over, read));
        }
        let faults = threads.spawn(|| {
            let await_replica_hits = |cluster: &Cluster, member| {
                let before = cluster.metric(member, REPLICA_HITS);
                wait_until("replicas answer", || cluster.metric(member, REPLICA_HITS), |hits| *hits > before);
            };
            await_replica_hits(&cluster, 1);
            cluster.pause(1);
            cluster.voted_out(1);
            cluster.resume(1);
            cluster.settled();
            await_replica_hits(&cluster, 1);
            cluster.restart(2);
            await_replica_hits(&cluster, 2);
            cluster.start(4);
            cluster.settled();
            await_replica_hits(&cluster, 4);
        });
        let outcome = faults.join();
        is_over.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
}

/// Returns the share of misses of a full cache, followed by its estimates for other sizes.
fn miss_ratios(read_from: ReadFrom) -> Vec<f64> {
    const KEYS: u64 = 40_000;
    const READS: usize = 20_000;
    let mut cluster = three_copies(read_from);
    let sizing = Sizing { window: Duration::from_secs(1), ..Sizing::default() };
    cluster.configure(move |settings| Settings { max_memory: Some(8 << 20), sizing, ..settings });
    let cluster = cluster.started();
    let mut seeds = 0..;
    let mut run = |rounds: usize| {
        let round = |(seed, member)| {
            Keys::new("k", 1000).cache_aside(&mut cluster.client(member), zipf(KEYS, seed).take(READS))
        };
        seeds.by_ref().zip([1, 2, 3].repeat(rounds)).map(round).sum::<f64>() / (3 * rounds) as f64
    };
    let windows = || cluster.status(1).sizing_windows;
    run(4);
    let start = std::time::Instant::now();
    let measured = run(4);
    let is_of_full_cache = |window: &mizuya_wire::admin::SizingWindow| {
        u128::from(window.age_ms + window.duration_ms) < start.elapsed().as_millis()
    };
    let closed = || {
        run(1);
        windows().into_iter().filter(is_of_full_cache).collect::<Vec<_>>()
    };
    let windows = wait_until("windows have closed", closed, |windows| windows.len() >= 3);
    let reads: u64 = windows.iter().map(|window| window.reads).sum();
    let misses = |point: usize| windows.iter().map(|window| window.curve[point].misses).sum::<u64>();
    [measured].into_iter().chain((0..windows[0].curve.len()).map(|point| misses(point) as f64 / reads as f64)).collect()
}

#[test]
fn the_hit_ratio_and_the_miss_ratio_curve_are_those_of_reads_from_the_primary() {
    let [primary, nearest] = [ReadFrom::Primary, ReadFrom::Nearest].map(miss_ratios);
    println!("primary: {primary:.3?}\nnearest: {nearest:.3?}");
    assert!(primary.iter().zip(&nearest).all(|(one, other)| (one - other).abs() < 0.01));
}

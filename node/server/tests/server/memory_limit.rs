//! Nodes in real cgroups: the kernel kills a node that exceeds its memory limit.

use std::{ops::Range, thread};

use mizuya_settings::{KeyRule, MapSettings, RuleEviction, Settings};
use mizuya_testkit::{Answer, Client, Cluster, Network, Process, TIMEOUT, root::Cgroup, wait_until, wait_within};

const MIB: u64 = 1 << 20;
const PIPELINE_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 20_000;

/// Returns the settings of a single node that derives `max_memory` from its cgroup.
fn single(network: &Network) -> Settings {
    Settings { max_memory: None, ..network.single() }
}

fn connect(network: &Network) -> Client {
    network.until_settled([1]);
    network.client(1)
}

/// Writes `command prefix:number arguments… value` for each number, in pipelines.
pub fn write(client: &mut Client, command: &[&str], numbers: Range<usize>, value_bytes: usize) {
    let value = vec![b'v'; value_bytes];
    let numbers: Vec<usize> = numbers.collect();
    for pipeline in numbers.chunks(PIPELINE_BYTES.div_ceil(value_bytes)) {
        for number in pipeline {
            let key = format!("{}:{number}", command[1]);
            let mut args: Vec<&[u8]> = command.iter().map(|word| word.as_bytes()).collect();
            args[1] = key.as_bytes();
            args.push(&value);
            client.add(&args);
        }
        client.send();
        for _ in pipeline {
            let answer = client.answer();
            assert!(
                matches!(answer, Answer::Line("+OK" | ":1")),
                "the node was killed, or refused a write: {answer:?}"
            );
        }
    }
}

fn memory_info(client: &mut Client, name: &str) -> u64 {
    let Answer::Value(text) = client.call(&[b"INFO", b"memory"]) else { panic!("the node was killed") };
    let text = String::from_utf8_lossy(text);
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok()).unwrap()
}

fn until_memory_info(client: &mut Client, name: &str, wanted: impl Fn(u64) -> bool) {
    wait_until(&format!("{name} is as expected"), || memory_info(client, name), |value| wanted(*value));
}

fn accepts_value(network: &Network, bytes: u64) -> bool {
    let mut client = network.client(1);
    client.call(&[b"SETRANGE", b"long", bytes.to_string().as_bytes(), b"v"]) == Answer::Line(&format!(":{}", bytes + 1))
}

#[test]
fn a_running_node_follows_max_memory_in_its_settings_file() {
    let network = Network::default();
    let settings = |max_memory| Settings { max_memory: Some(max_memory), ..single(&network) };
    let process = Process::start(&settings(32 * MIB));
    let mut client = connect(&network);
    write(&mut client, &["SET", "page"], 0..2000, PAGE_BYTES);
    process.configure(&settings(8 * MIB));
    until_memory_info(&mut client, "used_memory", |bytes| bytes <= 8 * MIB);
    assert_eq!(memory_info(&mut client, "maxmemory"), 8 * MIB);
    process.configure(&Settings { max_memory: None, memory_limit: Some(192 * MIB), ..single(&network) });
    until_memory_info(&mut client, "maxmemory", |bytes| bytes == 96 * MIB);
}

#[test]
fn a_full_cache_keeps_what_fits_when_its_limit_is_halved() {
    let limit = |mib: u64| move |settings| Settings { max_memory: None, memory_limit: Some(mib * MIB), ..settings };
    let cluster = Cluster::new(3).with(|settings| Settings { partitions: 256, ..settings }).with(limit(192)).started();
    let mut client = cluster.client(1);
    let keys = |client: &mut Client| client.ask_text("DBSIZE")[1..].parse::<u64>().unwrap();
    write(&mut client, &["SET", "page"], 0..16_000, 10_000);
    // The entries' budget falls from 96 to 32 MiB.
    let fitting = keys(&mut client) / 3;
    // Each kubelet updates the settings file at another time.
    for member in 1..=3 {
        cluster.process(member).configure(&limit(96)(cluster.settings_of(member)));
        cluster.until(member, "the node fits its new limit", |status| {
            status.resident_bytes <= 96 * MIB / 10 * 9 && status.totals.is_some_and(|totals| totals.bytes <= 32 * MIB)
        });
    }
    let left = keys(&mut client);
    println!("{left} keys are left where {fitting} fit");
    assert!(left >= fitting * 9 / 10);
}

mod as_root {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_node_saves_a_partition_that_fills_its_memory() {
        let cgroup = Cgroup::with_memory_limit(256);
        let network = Network::default();
        let settings =
            Settings { data_dir: Some(network.folder().join("volume").display().to_string()), ..single(&network) };
        let mut process = cgroup.start(&settings);
        write(&mut connect(&network), &["SET", "{shop}"], 0..140_000, 1000);
        process.stop();
        let _process = cgroup.start(&settings);
        connect(&network).ask_until("DBSIZE", |keys| keys == ":140000\r\n");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_follows_the_limit_of_its_cgroup_down_and_up() {
        for max_memory in [None, Some(180 * MIB)] {
            let cgroup = Cgroup::with_memory_limit(256);
            let network = Network::default();
            let _process = cgroup.start(&Settings { max_memory, ..single(&network) });
            let mut client = connect(&network);
            let initial = memory_info(&mut client, "maxmemory");
            assert_eq!(initial, max_memory.unwrap_or(160 * MIB));

            cgroup.set_limit(128);
            until_memory_info(&mut client, "maxmemory", |bytes| bytes < 80 * MIB);
            write(&mut client, &["SET", "page"], 0..8000, PAGE_BYTES);
            assert!(!accepts_value(&network, 12 * MIB), "the longest value is derived from the limit");

            cgroup.set_limit(256);
            // The budget also depends on the process's memory besides its entries.
            until_memory_info(&mut client, "mizuya_memory_budget", |bytes| bytes > initial / 10 * 9);
            write(&mut client, &["SET", "page"], 8000..14_000, PAGE_BYTES);
            assert!(memory_info(&mut client, "used_memory") > 128 * MIB);
            assert!(accepts_value(&network, 12 * MIB));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_that_restarts_with_half_the_memory_loads_what_fits_and_all_protected_entries() {
        const SESSIONS: usize = 20_000;
        let cgroup = Cgroup::with_memory_limit(192);
        let network = Network::default();
        // Not on a tmpfs, whose files would count for the cgroup.
        let volume = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let rule = KeyRule { prefix: "session:".to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
        let settings = Settings {
            data_dir: Some(volume.path().to_string_lossy().into_owned()),
            maps: vec![MapSettings { rules: vec![rule], ..MapSettings::default() }],
            ..single(&network)
        };
        let mut process = cgroup.start(&settings);
        let mut client = connect(&network);
        write(&mut client, &["SET", "session"], 0..SESSIONS, 200);
        write(&mut client, &["SET", "page"], 0..4500, PAGE_BYTES);
        assert!(memory_info(&mut client, "used_memory") > 90 * MIB);
        process.stop();

        cgroup.set_limit(96);
        let _process = cgroup.start(&settings);
        let mut client = connect(&network);
        let loaded = memory_info(&mut client, "used_memory");
        assert!((31 * MIB..=32 * MIB).contains(&loaded), "{loaded}");
        let keys: Vec<String> = (0..SESSIONS).map(|number| format!("session:{number}")).collect();
        for keys in keys.chunks(1000) {
            let args: Vec<&[u8]> = std::iter::once(&b"EXISTS"[..]).chain(keys.iter().map(String::as_bytes)).collect();
            assert_eq!(client.call(&args), Answer::Line(":1000"));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_node_with_two_cpus_has_two_threads_and_keeps_its_limit_while_value_sizes_change() {
        let cgroup = Cgroup::with_memory_limit(256);
        let network = Network::default();
        let process = cgroup.start(&single(&network));
        let mut clients = [connect(&network), connect(&network)];
        let has_two_cores = thread::available_parallelism().unwrap().get() >= 2;
        assert_eq!(process.connection_threads(), if has_two_cores { 2 } else { 0 });
        // The kernel charges the cgroup 20 MiB for these.
        let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files).unwrap();
        let open = |_| {
            let mut client = network.client(1);
            client.expect(&[("PING", "+PONG")]);
            client
        };
        let _idle: Vec<_> = (0..5000).map(open).collect();
        for value_bytes in [2000, 200_000, PAGE_BYTES] {
            thread::scope(|scope| {
                for (number, client) in clients.iter_mut().enumerate() {
                    let prefix = format!("{number}:{value_bytes}");
                    scope.spawn(move || write(client, &["SET", &prefix], 0..(100 << 20) / value_bytes, value_bytes));
                }
            });
        }
    }

    /// No throttle for large reads applies to these clients.
    #[test]
    #[ignore = "needs root"]
    fn a_node_keeps_its_limit_while_clients_without_pipelines_replace_small_values_with_larger_ones() {
        let cgroup = Cgroup::with_memory_limit(256);
        let network = Network::default();
        let _process = cgroup.start(&single(&network));
        write(&mut connect(&network), &["SET", "small"], 0..1_500_000, 100);
        thread::scope(|scope| {
            for number in 0..30 {
                let mut client = network.client(1);
                scope.spawn(move || {
                    for key in 0..2000 {
                        write(&mut client, &["SET", &number.to_string()], key..key + 1, 3000);
                    }
                });
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_replica_keeps_its_limit_while_a_primary_with_more_memory_replaces_small_values_with_larger_ones() {
        let cgroups = [1024, 1024, 256].map(Cgroup::with_memory_limit);
        let network = Network::default();
        let settings = |member| Settings { max_memory: None, partitions: 256, ..network.settings(member, 3) };
        let _processes: Vec<_> = (1..).zip(&cgroups).map(|(member, cgroup)| cgroup.start(&settings(member))).collect();
        network.until_settled(1..=3);
        write(&mut network.client(1), &["SET", "small"], 0..1_600_000, 100);
        thread::scope(|scope| {
            for number in 0..30 {
                let mut client = network.client(1 + number % 2);
                let set = move |key| ["SET".to_owned(), format!("{number}:{key}"), "v".repeat(PAGE_BYTES)].into();
                // A write may be refused, or wait in vain for its replica.
                scope.spawn(move || {
                    for first in (0..300).step_by(10) {
                        client.pipeline(&(first..first + 10).map(set).collect::<Vec<_>>());
                    }
                });
            }
        });
        network.client(3).ask_until("SET small:0 v", |reply| reply == "+OK\r\n");
    }

    /// One test, because filling the node takes most of the time.
    #[test]
    #[ignore = "needs root"]
    fn entries_take_85_percent_of_2_gib_through_many_clients_shifting_sizes_a_snapshot_and_a_shrink() {
        const THREADS: usize = 8;
        let cgroup = Cgroup::with_memory_limit(2048);
        let network = Network::default();
        let volume = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let settings = Settings { data_dir: Some(volume.path().to_string_lossy().into_owned()), ..single(&network) };
        let mut process = cgroup.start_with_threads(&settings, THREADS);
        let mut client = connect(&network);
        let max_bytes = memory_info(&mut client, "maxmemory");
        assert_eq!(max_bytes / MIB, 2048 * 85 / 100);
        let write_on_all_threads = |bytes: usize, value_bytes: usize| {
            thread::scope(|scope| {
                for number in 0..THREADS {
                    let (mut client, prefix) = (network.client(1), format!("{number}:{value_bytes}"));
                    scope.spawn(move || {
                        write(&mut client, &["SET", &prefix], 0..bytes / THREADS / value_bytes, value_bytes)
                    });
                }
            });
        };
        write_on_all_threads(1800 << 20, 1900);
        // Partly freed ones would take the container to its limit unnoticed. The allocator takes a few at the start.
        let assert_few_huge_pages = |process: &Process| {
            let bytes = process.huge_page_memory();
            assert!(bytes <= 8 * MIB, "{} MiB are in huge pages", bytes / MIB);
        };
        assert_few_huge_pages(&process);

        let mut clients: Vec<Client> = (0..1000).map(|_| network.client(1)).collect();
        for round in 0..20 {
            for (number, client) in clients.iter_mut().enumerate() {
                let key = format!("client:{number}:{round}");
                client.add(&[b"SET", key.as_bytes(), &[b'v'; 1900]]);
                client.add(&[b"GET", key.as_bytes()]);
                client.send();
            }
            for client in &mut clients {
                assert_eq!(client.answer(), Answer::Line("+OK"));
                assert!(matches!(client.answer(), Answer::Value(_)));
            }
            assert_eq!(memory_info(&mut client, "mizuya_memory_budget"), max_bytes);
        }
        drop(clients);

        for value_bytes in [200_000, PAGE_BYTES, 1_000_000] {
            write_on_all_threads(800 << 20, value_bytes);
        }
        // The budget is cut until defragmentation has caught up.
        let mut written = 0;
        let write_more = || {
            write(&mut client, &["SET", "page"], written..written + 100, PAGE_BYTES);
            written += 100;
            memory_info(&mut client, "used_memory")
        };
        wait_within(2 * TIMEOUT, "entries regain their memory", write_more, |bytes| *bytes > max_bytes / 4 * 3);
        process.stop();
        let process = cgroup.start_with_threads(&settings, THREADS);
        let mut client = connect(&network);
        assert!(memory_info(&mut client, "used_memory") > max_bytes / 2);
        assert_few_huge_pages(&process);

        process.configure(&Settings { memory_limit: Some(1024 * MIB), ..settings });
        until_memory_info(&mut client, "used_memory_rss", |bytes| bytes < 920 * MIB);
        cgroup.set_limit(1024);
        write_on_all_threads(200 << 20, PAGE_BYTES);
    }

    #[test]
    #[ignore = "needs root"]
    fn entries_regain_their_memory_after_value_sizes_have_changed() {
        const LIMIT_MIB: u64 = 256;
        let cgroup = Cgroup::with_memory_limit(LIMIT_MIB);
        let network = Network::default();
        // Interleaved protected entries keep every allocator page of their size class in use, as popular entries do.
        let rule = KeyRule { prefix: "kept:".to_owned(), eviction: RuleEviction::Last, ..KeyRule::default() };
        let settings =
            Settings { maps: vec![MapSettings { rules: vec![rule], ..MapSettings::default() }], ..single(&network) };
        let _process = cgroup.start(&settings);
        let mut client = connect(&network);
        for start in (0..300_000).step_by(200) {
            write(&mut client, &["SET", "kept:string"], start..start + 10, 200);
            write(&mut client, &["SET", "string"], start + 10..start + 200, 200);
        }
        for start in (0..80_000).step_by(40) {
            write(&mut client, &["HSET", "kept:hash", "field"], start..start + 2, 900);
            write(&mut client, &["HSET", "hash", "field"], start + 2..start + 40, 900);
        }
        let mut written = 10_000;
        write(&mut client, &["SET", "page"], 0..written, PAGE_BYTES);
        let write_more = || {
            write(&mut client, &["SET", "page"], written..written + 100, PAGE_BYTES);
            written += 100;
            memory_info(&mut client, "used_memory") * 100 / (LIMIT_MIB * MIB)
        };
        wait_within(2 * TIMEOUT, "entries take 55 % of the limit", write_more, |percent| *percent >= 55);
        assert_eq!(client.call(&[b"GET", b"kept:string:0"]), Answer::Value(&[b'v'; 200]));
        assert_eq!(client.call(&[b"HGET", b"kept:hash:0", b"field"]), Answer::Value(&[b'v'; 900]));
    }
}

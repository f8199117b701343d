//! Bursts that need more short-lived memory than a full pod has (rule M7, room).

mod as_root {
    use std::thread;

    use mizuya_testkit::{Answer, Client, frame};

    use crate::{
        memory_limit::write,
        pods::{PAGE_BYTES, PAGES, Pods},
    };

    /// Runs so many clients at once, spread over the pods. Returns their results.
    fn crowd<T: Send>(pods: &Pods, clients: usize, run: impl Fn(usize, Client) -> T + Sync) -> Vec<T> {
        let run = |number: usize| run(number, pods.network.client(1 + (number % 3) as u8));
        thread::scope(|scope| {
            let threads: Vec<_> = (0..clients).map(|number| scope.spawn(move || run(number))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }

    /// Returns an `MGET` of so many recently written pages.
    fn mget(number: usize, values: usize) -> Vec<String> {
        let keys = (0..values).map(|key| format!("page:{}", PAGES - 1 - number * 200 - key));
        std::iter::once("MGET".to_owned()).chain(keys).collect()
    }

    fn read_2_mb(number: usize, mut client: Client) {
        let values = client.pipeline(&[mget(number, 2000)]).remove(0).items;
        assert_eq!(values.iter().filter(|value| value.text.starts_with('$')).count(), 2000);
    }

    /// A slow machine refuses a script that has waited for seconds.
    fn build_4_mb(number: usize, mut client: Client) {
        let key = format!("key:{number}");
        match client.call(&[b"EVAL", b"return string.rep('x', 4000000)", b"1", key.as_bytes()]) {
            Answer::Value(value) => assert_eq!(value.len(), 4_000_000),
            Answer::Line(error) => assert!(error.starts_with("-OVERLOADED"), "{error}"),
        }
    }

    /// One test, because filling the pods takes as long as the bursts.
    #[test]
    #[ignore = "needs root"]
    fn full_nodes_keep_99_percent_of_their_keys_through_bursts_of_reads_and_scripts() {
        let pods = Pods::three_full();
        let mut observer = pods.network.client(1);
        let mut count_keys = || observer.ask_text("DBSIZE")[1..].parse::<usize>().unwrap();
        let before = count_keys();
        let mut check = |burst: &str| {
            pods.assert_alive();
            let after = count_keys();
            assert!(after >= before / 100 * 99, "{after} of {before} keys are left after {burst}");
        };
        crowd(&pods, 300, read_2_mb);
        check("long replies");
        crowd(&pods, 100, |number, mut client| match number {
            ..30 => write(&mut client, &["SET", "page"], PAGES - 2000..PAGES, PAGE_BYTES),
            _ => read_2_mb(number, client),
        });
        check("long replies beside overwrites");
        crowd(&pods, 30, build_4_mb);
        check("scripts");
        let stalled = crowd(&pods, 60, |number, client| {
            client.write(&frame(&mget(number, 4000)));
            client
        });
        // These wait behind the stalled clients, until those are shed.
        crowd(&pods, 3, read_2_mb);
        drop(stalled);
        check("unread replies");

        let value = vec![b'x'; 1 << 20];
        let charged = crowd(&pods, 100, |_, mut client| {
            let mut write = || {
                assert!(matches!(client.call(&[b"SETEX", b"long", b"60", &value]), Answer::Line("+OK")));
                pods.charged_bytes()
            };
            (0..3).map(|_| write()).max()
        });
        let most = charged.into_iter().flatten().max().unwrap();
        println!("with its sockets, a pod had at most {} MiB", most >> 20);
        assert!(most < 256 << 20);
    }

    /// Each value is a part of its own, which the client's node fetches from another.
    #[test]
    #[ignore = "needs root"]
    fn full_nodes_keep_their_keys_and_their_readers_through_a_burst_of_lists_of_long_values() {
        const VALUES: usize = 150;
        let pods = Pods::three_full();
        let mut observer = pods.network.client(1);
        write(&mut observer, &["SET", "source"], 0..VALUES, 20_000);
        let mut count_keys = || observer.ask_text("DBSIZE")[1..].parse::<usize>().unwrap();
        let before = count_keys();
        let keys = (0..VALUES).map(|key| format!("source:{key}"));
        let mget: Vec<_> = std::iter::once("MGET".to_owned()).chain(keys).collect();
        crowd(&pods, 180, |_, mut client| {
            let values = client.pipeline(std::slice::from_ref(&mget)).remove(0).items;
            assert_eq!(values.iter().filter(|value| value.text.starts_with("$20000")).count(), VALUES);
        });
        pods.assert_alive();
        let after = count_keys();
        assert!(after >= before / 100 * 99, "{after} of {before} keys are left");
    }

    #[test]
    #[ignore = "needs root"]
    fn full_nodes_survive_each_way_of_writing_the_longest_values() {
        const SET: &[u8] = b"return redis.call('SET', KEYS[1], ARGV[1])";
        let pods = Pods::three_full();
        let long = &vec![b'x'; 19 << 20][..];
        let comment = &[b"return 1 --", long].concat()[..];
        let many = |name: &'static [u8]| [&[name][..], &vec![&b"k"[..]; 500_000]].concat();
        let commands: [&[&[u8]]; 12] = [
            &many(b"RPUSH"),
            &many(b"EXISTS"),
            &[b"MSET", b"a", long, b"b", long],
            &[b"EVAL", b"return #ARGV[1]", b"1", b"a", long],
            &[b"EVAL", SET, b"1", b"a", long],
            &[b"EVAL", comment, b"1", b"a"],
            &[b"SET", b"a", long, b"GET"],
            &[b"HSET", b"hash", b"short", b"x", b"long", &long[..16 << 20], b"last", b"x"],
            &[b"DUMP", b"hash"],
            &[b"SADD", b"source", &long[..16 << 20]],
            &[b"SUNIONSTORE", b"union", b"source"],
            &[b"COPY", b"source", b"copy", b"REPLACE"],
        ];
        for command in commands {
            crowd(&pods, 3, |_, mut client| {
                if let Answer::Line(line) = client.call(command) {
                    assert!(!line.starts_with('-') || line.starts_with("-OVERLOADED"), "{line}");
                }
            });
            pods.assert_alive();
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn full_nodes_survive_moves_of_long_items_and_lose_none() {
        let pods = Pods::three_full();
        let item = vec![b'x'; 15 << 20];
        let keys = |number: usize| [format!("source:left:{number}"), format!("source:right:{number}")];
        let mut client = pods.network.client(1);
        for [left, _] in (0..6).map(keys) {
            let mut push = || matches!(client.call(&[b"RPUSH", left.as_bytes(), &item]), Answer::Line(":1"));
            assert!((0..5).any(|_| push()), "the item was refused five times");
        }
        crowd(&pods, 6, |number, mut client| {
            let [left, right] = keys(number);
            for [from, to] in [[&left, &right], [&right, &left]].repeat(3) {
                client.call(&[b"RPOPLPUSH", from.as_bytes(), to.as_bytes()]);
            }
            client.expect(&[(&format!("EXISTS {left} {right}"), ":1")]);
        });
        pods.assert_alive();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_full_primary_survives_the_longest_values_from_many_pods_at_once() {
        const PODS: u8 = 8;
        let pods = Pods::start(PODS);
        write(&mut pods.network.client(1), &["SET", "{one}"], 0..PAGES * 2 / 3, PAGE_BYTES);
        let value = vec![b'x'; 20 << 20];
        let set = |member| match pods.network.client(member).call(&[b"SET", b"{one}", &value]) {
            Answer::Line(line) => line.to_owned(),
            Answer::Value(_) => panic!("SET has returned a value"),
        };
        let replies: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = (1..=PODS).chain(1..=PODS).map(|member| scope.spawn(move || set(member))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        pods.assert_alive();
        // A slow machine refuses a write that has waited for seconds.
        assert!(replies.iter().all(|reply| reply == "+OK" || reply.starts_with("-OVERLOADED")), "{replies:?}");
        assert!(replies.iter().any(|reply| reply == "+OK"));
    }
}

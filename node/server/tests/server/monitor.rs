//! `MONITOR` on three nodes.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use mizuya_testkit::{Cluster, TIMEOUT, parse};

#[test]
fn a_monitor_sees_all_nodes_without_values_and_ends_under_load() {
    let cluster = Cluster::new(3).started();
    let mut monitor = cluster.client(1);
    assert_eq!(monitor.pipeline(&parse("MONITOR"))[0].text, "+OK");
    for member in 1..=3 {
        cluster.client(member).pipeline(&parse("SELECT 2\nSET key secret\nAUTH user secret"));
        let lines = std::iter::repeat_with(|| monitor.receive().text.replace("\\\"", "'"));
        // Nodes check each other's client port with `PING`.
        let lines: Vec<_> = lines.filter(|line| !line.ends_with("'ping'")).take(3).collect();
        assert!(lines[1].contains(" [2 127.") && lines[1].ends_with("] 'set' 'key' '(6 bytes)'"), "{lines:?}");
        assert!(lines[2].ends_with("] 'auth'"), "{lines:?}");
    }

    let is_monitored = AtomicBool::new(true);
    let mut client = cluster.client(2);
    let load = parse(&"PING\n".repeat(1000));
    let mut shown = 0;
    let end = thread::scope(|scope| {
        scope.spawn(|| {
            let began = Instant::now();
            while is_monitored.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT {
                client.pipeline(&load);
                thread::sleep(Duration::from_millis(20));
            }
        });
        let end = std::iter::repeat_with(|| monitor.receive().text)
            .inspect(|_| shown += 1)
            .find(|line| line.starts_with('-'));
        is_monitored.store(false, Ordering::Relaxed);
        end.unwrap()
    });
    assert!(end.starts_with("-OVERLOADED") && shown >= 1000, "{end} after {shown} lines");
    assert_eq!(monitor.rest(), b"");
}

//! `INFO` answers as one Redis would, through any node and while nodes come and go.

use std::collections::BTreeMap;

use mizuya_testkit::{Cluster, workload::fill};

const COUNTERS: [&str; 5] =
    ["total_commands_processed", "total_connections_received", "total_net_input_bytes", "used_cpu_user", "cmdstat_set"];

fn info(cluster: &Cluster, member: u8) -> BTreeMap<String, String> {
    let text = cluster.client(member).ask("INFO all");
    text.lines().filter_map(|line| line.split_once(':')).map(|(name, value)| (name.into(), value.into())).collect()
}

fn number(value: &str) -> f64 {
    value.trim_start_matches("calls=").split(',').next().unwrap().parse().unwrap()
}

/// The highest counters that any node has reported.
#[derive(Default)]
struct Scraper([f64; COUNTERS.len()]);

impl Scraper {
    #[track_caller]
    fn scrape(&mut self, cluster: &Cluster, members: &[u8]) {
        for member in members {
            let info = info(cluster, *member);
            for (name, highest) in COUNTERS.iter().zip(&mut self.0) {
                let value = number(&info[*name]);
                assert!(value >= *highest, "{name} falls from {highest} to {value} on node {member}");
                *highest = value;
            }
        }
    }

    fn sets(&self) -> u64 {
        self.0[4] as u64
    }
}

#[test]
fn no_counter_falls_in_a_pause_a_crash_a_roll_or_a_scale_down() {
    let mut cluster = Cluster::new(3).started();
    let mut scraper = Scraper::default();
    (1..=3).for_each(|member| fill(cluster.client(member), 0..1000));
    scraper.scrape(&cluster, &[3]);
    let run_id = info(&cluster, 1).remove("run_id");
    cluster.pause(3);
    scraper.scrape(&cluster, &[1, 2]);
    cluster.resume(3);
    cluster.settled();
    fill(cluster.client(2), 0..1000);
    scraper.scrape(&cluster, &[1]);
    cluster.kill(2);
    scraper.scrape(&cluster, &[3, 1]);
    cluster.start(2);
    cluster.settled();
    scraper.scrape(&cluster, &[2]);
    assert_eq!(scraper.sets(), 4000);

    let uptime = number(&info(&cluster, 1)["uptime_in_seconds"]);
    for member in 1..=3 {
        fill(cluster.client(member), 0..1000);
        cluster.restart(member);
        cluster.settled();
    }
    scraper.scrape(&cluster, &[3, 2, 1]);
    assert_eq!(scraper.sets(), 7000);
    assert!(number(&info(&cluster, 1)["uptime_in_seconds"]) >= uptime);
    assert_eq!(info(&cluster, 2).remove("run_id"), run_id);
    cluster.stop(3);
    scraper.scrape(&cluster, &[1, 2]);
}

#[test]
fn figures_that_redis_reports_twice_agree() {
    let cluster = Cluster::new(3).started();
    fill(cluster.client(1), 0..100);
    let mut client = cluster.client(2);
    client.ask("NONSENSE");
    let info = info(&cluster, 3);
    for name in ["maxmemory", "maxclients"] {
        assert_eq!(client.ask_strings(&format!("CONFIG GET {name}")), [name, &info[name]]);
    }
    let sum = |prefix: &str| {
        let lines = info.iter().filter(|(name, _)| name.starts_with(prefix));
        lines.map(|(_, value)| number(value.trim_start_matches("count="))).sum::<f64>().to_string()
    };
    assert_eq!(sum("cmdstat_"), info["total_commands_processed"]);
    assert_eq!(sum("errorstat_"), info["total_error_replies"]);
    assert!(info["db0"].starts_with("keys=100,") && client.ask_text("DBSIZE") == ":100");
}

//! A full cache keeps its protected entries, and estimates the miss ratio at other sizes.

use std::time::Duration;

use mizuya_settings::{Eviction, Settings, Sizing};
use mizuya_testkit::{
    Cluster, block_on,
    workload::{Keys, zipf},
};
use mizuya_wire::admin::{DrainRequest, Intent, StatusReply};

const SESSIONS: Keys = Keys::new("session:", 200);
const PAGES: Keys = Keys::new("page:", 1000);
const LARGE_PAGES: Keys = Keys { options: &["EX", "3600"], ..Keys::new("page:", 50_000) };
const LOCKS: Keys = Keys { options: &["NX", "PX", "600000"], ..Keys::new("lock:", 20) };
const PROTECT_SESSIONS: &str = r#"[{"rules": [{"prefix": "session:*", "eviction": "last"}, {"prefix": "cart:"}]}]"#;

fn start(members: u8, mebibytes: u64, eviction: Eviction, maps: &'static str) -> Cluster {
    let change = move |settings| Settings {
        max_memory: Some(mebibytes << 20),
        partitions: 256,
        eviction,
        maps: serde_json::from_str(maps).unwrap(),
        sizing: Sizing { window: Duration::from_secs(1), ..Sizing::default() },
        ..settings
    };
    Cluster::new(members).with(change).started()
}

#[test]
fn a_protected_entry_goes_only_when_its_node_has_no_other_and_a_problem_says_so() {
    for (eviction, maps) in [(Eviction::Auto, PROTECT_SESSIONS), (Eviction::VolatileLru, "[]")] {
        let cluster = start(1, 64, eviction, maps);
        let client = &mut cluster.client(1);
        SESSIONS.write(client, 0..33_000);
        LARGE_PAGES.write(client, 0..3000);
        assert_eq!(SESSIONS.missing(client, 0..33_000).len(), 0, "{eviction:?}");
        let full = cluster.status(1);
        assert!(full.problems.is_empty() && full.totals.unwrap().evictions > 1500, "{full:?}");

        Keys::new("session:large:", 50_000).write(client, 0..1300);
        assert_eq!(LARGE_PAGES.missing(client, 0..3000).len(), 3000);
        let overfull = cluster.status(1);
        let totals = overfull.totals.unwrap();
        assert!(totals.protected_evictions > 0 && totals.bytes < 67 << 20, "{totals:?}");
        assert_eq!(overfull.problems[0].code, "ProtectedEntriesEvicted");
    }
}

#[test]
fn no_new_lock_is_evicted_under_any_policy() {
    for eviction in [Eviction::Auto, Eviction::Lfu, Eviction::Lru, Eviction::VolatileLru] {
        let cluster = start(1, 16, eviction, "[]");
        let client = &mut cluster.client(1);
        let pages = Keys { options: &["EX", "3600"], ..PAGES };
        pages.write(client, 0..20_000);
        pages.missing(client, 0..20_000);
        assert_eq!(LOCKS.write(client, 0..500), 500);
        pages.write(client, 20_000..20_600);
        assert_eq!(LOCKS.write(&mut cluster.client(1), 0..500), 0, "{eviction:?}: a second client got locks");
    }
}

#[test]
fn a_scale_down_evicts_pages_and_no_session_and_the_status_names_an_unused_rule() {
    let cluster = start(3, 16, Eviction::Auto, PROTECT_SESSIONS);
    let client = &mut cluster.client(1);
    SESSIONS.write(client, 0..13_000);
    Keys::new("page:", 50_000).write(client, 0..600);
    cluster.until(1, "the unused rule", |status| status.unmatched_prefixes == ["cart:"]);
    let request = DrainRequest { member: cluster.name(3), intent: Intent::Depart.into() };
    block_on(cluster.admin(1).drain(request)).unwrap();
    cluster.until_member(1, 3, |member| member.drained);
    cluster.until(1, "within the budget", |status| status.totals.unwrap().bytes <= 16 << 20);
    assert_eq!(SESSIONS.missing(client, 0..13_000).len(), 0);
}

#[test]
fn a_rolling_restart_causes_no_more_misses() {
    const KEYS: u64 = 40_000;
    let mut cluster = start(3, 6, Eviction::Auto, "[]");
    PAGES.cache_aside(&mut cluster.client(1), zipf(KEYS, 1).take(200_000));
    let before = PAGES.cache_aside(&mut cluster.client(1), zipf(KEYS, 2).take(100_000));
    for member in [3, 2, 1] {
        cluster.restart(member);
    }
    let is_balanced = |status: &StatusReply| status.members.iter().all(|member| member.primaries >= 256 / 3);
    cluster.until(1, "balanced", |status| is_balanced(status) && status.partitions_moving == 0);
    let after = PAGES.cache_aside(&mut cluster.client(1), zipf(KEYS, 3).take(40_000));
    println!("{:.1} % of the reads missed before the roll, and {:.1} % after it", 100.0 * before, 100.0 * after);
    // The two samples of reads alone differ by up to 2 %.
    assert!(after <= before * 1.03);
}

#[test]
fn on_a_loop_more_memory_hits_more_and_auto_hits_as_often_as_lfu() {
    const KEYS: u64 = 13_000;
    let mut misses = Vec::new();
    for (mebibytes, eviction) in [(8, Eviction::Auto), (10, Eviction::Auto), (10, Eviction::Lfu)] {
        let cluster = start(1, mebibytes, eviction, "[]");
        let passes = |count| (0..KEYS).cycle().take(count * KEYS as usize);
        // LFU is no better than LRU until it has seen about four passes. `auto` may choose LRU meanwhile, and then
        // needs some more passes to switch back and catch up.
        PAGES.cache_aside(&mut cluster.client(1), passes(10));
        misses.push(PAGES.cache_aside(&mut cluster.client(1), passes(3)));
    }
    println!("misses of auto with 8 and 10 MiB, and of lfu with 10 MiB: {misses:.3?}");
    // Two runs of one policy differ by about one point. LRU would miss nearly every read.
    assert!(misses[1] < misses[0] && misses[1] < misses[2] + 0.03, "{misses:?}");
}

#[test]
fn any_node_reports_the_miss_ratio_curve_of_the_cluster() {
    let cluster = start(3, 2, Eviction::Auto, "[]");
    let client = &mut cluster.client(1);
    for round in 0..1000 {
        PAGES.cache_aside(client, zipf(20_000, round).take(5000));
        let windows = cluster.status(2).sizing_windows;
        if let Some(window) = windows.last().filter(|_| round >= 10 && windows.len() >= 2) {
            let ratios = [2, 3, 4, 6, 12].map(|nodes| window.miss_ratio(nodes).unwrap());
            assert!(ratios.is_sorted_by(|fewer, more| fewer > more), "{ratios:?}");
            return;
        }
    }
    panic!("no window has closed");
}

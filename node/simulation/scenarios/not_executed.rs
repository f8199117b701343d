//! An error that says "not executed" holds for the whole request (rule C8, not executed).

use mizuya_settings::Restore;
use mizuya_store::resp::Reply;

use super::isolation::{cluster_with_keys, with_keys};
use crate::{
    cluster::Cluster,
    spec::{ClusterSpec, FaultModel},
};

/// Returns a cluster, a key of host 0, and a key that has no primary: it waits for a crashed member's volume.
fn cluster_without_a_primary() -> (Cluster, String, String) {
    let spec = ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES };
    let (mut cluster, [present, _, missing]) =
        with_keys(Cluster::with_volumes(FaultModel::Unlimited, spec, 1, Restore::Strict));
    assert_eq!(cluster.ask(0, &format!("SET {missing} 1")), Reply::OK);
    cluster.crash(2);
    cluster.run_for(3000);
    (cluster, present, missing)
}

fn items(mut replies: Vec<Reply>) -> Vec<Reply> {
    let Some(Reply::Array(items)) = replies.pop() else { panic!("{replies:?} ends with no array") };
    items
}

#[test]
fn a_transaction_that_has_written_has_no_item_that_invites_a_retry() {
    let (mut cluster, present, missing) = cluster_without_a_primary();
    let failing = [
        format!("INCR {missing}"),
        format!("GET {missing}"),
        format!("PUBLISH {missing} changed"),
        // These make the transaction too large for isolation.
        format!("GET {missing}{}", format!("\nMGET{}", format!(" {present}").repeat(1000)).repeat(21)),
        format!("EVAL \"return redis.call('INCR', KEYS[1])\" 1 {missing}{}", "\nPING".repeat(20_000)),
    ];
    for (commands, count) in failing.iter().zip(1..) {
        let items = items(cluster.pipeline(0, &format!("MULTI\nINCR {present}\n{commands}\nEXEC")));
        assert_eq!(items[0], Reply::Integer(count), "{commands:.50}");
        let invites_retry = items[1].error_text().is_some_and(|text| text.contains("not executed"));
        assert!(items[1].is_outcome_unknown() && !invites_retry, "{commands:.50}: {:?}", items[1]);
        assert!(cluster.ask(0, &format!("INCR {missing}")).promises_no_effect());
    }
    let items = items(cluster.pipeline(0, &format!("MULTI\nGET {present}\nGET {missing}\nPING\nEXEC")));
    assert!(items[1].promises_no_effect(), "nothing is written: {items:?}");
}

#[test]
fn a_script_without_isolation_is_not_executed_only_if_it_has_not_written() {
    let (mut cluster, present, missing) = cluster_without_a_primary();
    let script = |first: &str| {
        let calls = format!("for i = 1, 20000 do redis.call('{first}', '{{{present}}}' .. i) end");
        format!("EVAL \"{calls} redis.call('GET', '{missing}')\" 0")
    };
    let replies = cluster.pipeline(0, &format!("{}\n{}", script("GET"), script("INCR")));
    assert!(replies[0].promises_no_effect() && replies[1].is_outcome_unknown(), "{replies:?}");
}

#[test]
fn a_long_mget_has_an_error_in_the_place_of_each_value_that_is_unavailable() {
    let (mut cluster, present, missing) = cluster_without_a_primary();
    cluster.ask(0, &format!("SET {present} here"));
    let keys: Vec<_> = (0..5000).map(|at| if at % 1500 == 1499 { &missing[..] } else { &present[..] }).collect();
    let mut replies = cluster.pipeline(0, &format!("MGET {}\nECHO last", keys.join(" ")));
    assert_eq!(replies.pop(), Some(Reply::text("last")));
    let items = items(replies);
    assert_eq!(items.len(), keys.len());
    for (key, item) in keys.iter().zip(&items) {
        assert!(if *key == missing { item.promises_no_effect() } else { *item == Reply::text("here") }, "{item:?}");
    }
}

#[test]
fn a_script_that_has_written_keeps_an_error_of_its_own() {
    let (mut cluster, [a, b, _]) = cluster_with_keys(2);
    for error in ["OVERLOADED slow down", "UNAVAILABLE not executed: so says the script"] {
        let script =
            format!("redis.call('INCR', KEYS[1]) redis.call('INCR', KEYS[2]) return redis.error_reply('{error}')");
        for other in [&a, &b] {
            let replies = cluster.pipeline(0, &format!("EVAL \"{script}\" 2 {a} {other}"));
            assert_eq!(replies[0].error_text().as_deref(), Some(error));
        }
    }
}

#[test]
fn a_split_write_is_not_executed_only_if_no_part_has_written() {
    let (mut cluster, present, missing) = cluster_without_a_primary();
    assert!(cluster.ask(0, &format!("MSET {present} 1 {missing} 1")).is_outcome_unknown());
    assert!(cluster.ask(0, &format!("MSET {missing} 1 {{{missing}}}2 1")).promises_no_effect());
}

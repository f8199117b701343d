//! The order and atomicity of each level of `isolation` (rule X11, levels).

use mizuya_settings::Isolation::{self, Auto, Strict, Transactions};
use mizuya_store::resp::Reply;

use super::isolation::with_keys;
use crate::{cluster::Cluster, spec::ClusterSpec};

const SET: &str = "EVAL \"return redis.call('SET', KEYS[1], 1)\" 1";
/// Runs the command that its first argument names, as Redisson's scripts do.
const SET_AND: &str = "EVAL \"redis.call('SET', KEYS[1], 1) return redis.call(ARGV[1], KEYS[1], 'script')\" 1";
const SET_AND_PUBLISH: &str =
    "EVAL \"redis.call('SET', KEYS[1], 1) return redis.call('publish', KEYS[1], 'script')\" 1";
/// Shorter than the suspicion time, in milliseconds.
const PAUSE: u64 = 200;

/// Sends each pipeline to the primary of `NEAR` while the primary of `FAR` is paused. Checks that other clients see the
/// write of `NEAR` meanwhile only at the pipeline's levels.
fn check_levels(cases: &[(&str, &[Isolation])]) {
    for level in [Auto, Transactions, Strict] {
        let mut cluster = Cluster::seeded(ClusterSpec { factor: 1, ..ClusterSpec::THREE_NODES }, 1);
        cluster.isolation = level;
        cluster.wait_until_healthy();
        let (mut cluster, [near, _, far]) = with_keys(cluster);
        for (lines, levels) in cases {
            let lines = lines.replace("; ", "\n").replace("NEAR", &near).replace("FAR", &far);
            // A script is pipelined from its second run on.
            cluster.pipeline(0, &format!("{lines}\nFLUSHALL"));
            cluster.pause(2, PAUSE);
            let socket = cluster.send_lines(0, &lines);
            cluster.run_for(PAUSE / 2);
            let observer = cluster.send_lines(1, &format!("EXISTS {near}"));
            cluster.run_for(PAUSE / 4);
            let is_seen = cluster.read_bytes(observer) == ":1\r\n";
            assert_eq!(is_seen, levels.contains(&level), "{level:?}: {lines}");
            let replies = cluster.replies(socket, lines.lines().count());
            assert!(!replies.iter().any(Reply::is_error), "{level:?}: {lines}: {replies:?}");
            assert_eq!(cluster.ask(1, &format!("EXISTS {near}")), Reply::Integer(1));
            cluster.run_for(2 * PAUSE);
        }
    }
}

#[test]
fn only_strict_runs_a_pipeline_in_the_order_in_which_it_was_sent() {
    let below_strict = &[Auto, Transactions][..];
    check_levels(&[
        ("SET FAR 1; SET NEAR 1", below_strict),
        ("GET FAR; SET NEAR 1", below_strict),
        ("MGET FAR {FAR}2; SET NEAR 1", below_strict),
        ("MULTI; SET FAR 1; EXEC; MULTI; SET NEAR 1; EXEC", below_strict),
        (&format!("{SET} FAR; SET NEAR 1"), below_strict),
        (&format!("{SET} FAR; {SET} NEAR"), below_strict),
    ]);
}

#[test]
fn a_plain_multi_is_atomic_above_auto_and_mset_only_with_strict() {
    check_levels(&[("MULTI; SET FAR 1; SET NEAR 1; EXEC", &[Auto]), ("MSET FAR 1 NEAR 1", &[Auto, Transactions])]);
}

#[test]
fn scripts_and_wait_follow_the_earlier_commands_of_their_pipeline_at_every_level() {
    check_levels(&[
        (&format!("SET FAR 1; {SET} NEAR"), &[]),
        (&format!("GET FAR; {SET} NEAR"), &[]),
        (&format!("DEL FAR {{FAR}}2; {SET} NEAR"), &[]),
        (&format!("MULTI; SET FAR 1; EXEC; {SET} NEAR"), &[]),
        (&format!("{SET} FAR; {SET_AND_PUBLISH} NEAR"), &[]),
        (&format!("{SET} FAR; {SET_AND} NEAR PUBLISH"), &[]),
        ("SET FAR 1; WAIT 0 0; SET NEAR 1", &[]),
    ]);
}

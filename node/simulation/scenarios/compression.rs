//! Compressed values and their dictionaries (rules D1 to D3, compression). Random histories compress too.

use std::{collections::BTreeSet, ops::Range};

use mizuya_settings::Restore;
use mizuya_store::{
    compression::{DictionaryId, Training},
    resp::Reply,
    rules::Rules,
};

use crate::{
    cluster::Cluster,
    invariants::copies_are_equal,
    spec::{ClusterSpec, FaultModel},
    world::{MAPS, text},
};

const SPEC: ClusterSpec = ClusterSpec { compresses: true, ..ClusterSpec::THREE_NODES };

impl Cluster {
    /// Writes the text of one kind to each key, slowly enough for several rounds of samples.
    #[track_caller]
    fn write_kind(&mut self, keys: Range<u64>, kind: u64) {
        for key in keys {
            assert_eq!(self.ask(0, &format!("SET key:{key} {}", text(kind))), Reply::OK, "{}", self.trace());
            self.run_for(30);
        }
    }

    #[track_caller]
    fn assert_kind(&mut self, keys: Range<u64>, kind: u64) {
        let host = self.nodes.running()[0];
        for key in keys {
            assert_eq!(self.ask(host, &format!("GET key:{key}")), Reply::text(&text(kind)), "{}", self.trace());
        }
    }

    /// Returns the trained dictionaries of all nodes.
    fn dictionaries(&self) -> BTreeSet<DictionaryId> {
        self.nodes.processes().flat_map(|it| it.node.protection().compression.dictionaries().trained()).collect()
    }

    /// Returns the lowest ratio of any node.
    fn ratio(&self) -> f64 {
        let rules = self.nodes.processes().flat_map(|it| it.node.protection().metrics().compression);
        rules.filter_map(|rule| rule.ratio()).fold(f64::INFINITY, f64::min)
    }

    fn stop_compressing(&mut self) {
        self.maps.clear();
        self.nodes.processes().for_each(|it| it.node.protection().set_rules(Rules::new(&[], MAPS[0])));
    }
}

#[test]
fn values_of_every_dictionary_survive_each_node_after_the_rule_is_gone() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    cluster.write_kind(0..100, 1);
    cluster.write_kind(100..200, 2);
    assert!(cluster.dictionaries().len() >= 2);
    cluster.stop_compressing();
    for host in 0..3 {
        cluster.crash(host);
        cluster.run_for(3000);
        cluster.start(host);
        cluster.wait_until_healthy();
    }
    cluster.assert_kind(0..100, 1);
    cluster.assert_kind(100..200, 2);
}

#[test]
fn a_snapshot_has_the_dictionaries_of_its_values() {
    let mut cluster = Cluster::with_volumes(FaultModel::Unlimited, SPEC, 0, Restore::Strict);
    cluster.write_kind(0..100, 1);
    cluster.shut_down_all();
    (0..3).for_each(|host| cluster.start(host));
    cluster.wait_until_healthy();
    cluster.assert_kind(0..100, 1);
}

#[test]
fn a_node_that_starts_empty_goes_on_with_the_dictionary_of_its_entries() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    cluster.write_kind(0..100, 1);
    let before = cluster.dictionaries();
    cluster.crash(1);
    cluster.start(1);
    cluster.wait_until_healthy();
    cluster.write_kind(0..100, 1);
    assert!(cluster.dictionaries().is_subset(&before));
}

#[test]
fn a_replica_that_has_dropped_a_dictionary_gets_it_again() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    // Without the rule, only entries keep a dictionary alive on this node.
    cluster.nodes.node(1).expect("it runs").protection().set_rules(Rules::new(&[], MAPS[0]));
    for _ in 0..2 {
        cluster.write_kind(0..20, 1);
        assert_eq!(copies_are_equal::check(&cluster.nodes).map(|violation| violation.text), None);
        (0..20).for_each(|key| _ = cluster.ask(0, &format!("DEL key:{key}")));
        cluster.run_for(3000);
    }
    assert!(cluster.world.statistics.unknown_dictionaries > 0);
    assert!(cluster.is_healthy() && cluster.world.statistics.topologies < 10, "{}", cluster.trace());
}

#[test]
fn the_ratio_recovers_when_the_values_change_their_kind() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    let mut ratios = Vec::new();
    for kind in [1, 1, 2, 2] {
        cluster.write_kind(0..100, kind);
        cluster.run_for(1500);
        ratios.push(cluster.ratio());
    }
    assert!(ratios[1] > 2.0 && ratios[2] < ratios[1] && ratios[3] >= ratios[1], "{ratios:?}");
}

#[test]
fn dictionaries_go_with_their_last_value() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    cluster.write_kind(0..100, 1);
    let first = cluster.dictionaries();
    cluster.write_kind(0..100, 2);
    cluster.write_kind(0..100, 2);
    cluster.run_for(1500);
    assert!(!first.is_empty() && cluster.dictionaries().is_disjoint(&first));
    (0..100).for_each(|key| _ = cluster.ask(0, &format!("DEL key:{key}")));
    cluster.run_for(1500);
    assert_eq!(cluster.dictionaries(), BTreeSet::new());
    assert!(cluster.nodes.processes().all(|process| process.node.memory().bytes() == 0));
}

#[test]
fn no_dictionary_outlives_a_flush_although_clients_go_on_writing() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    cluster.write_kind(0..100, 1);
    cluster.delayed_trainings = Some(Vec::new());
    cluster.write_kind(0..100, 2);
    // No tick finds the nodes empty between these commands.
    let writes: Vec<String> = (0..20).map(|key| format!("SET key:{key} {}", text(3))).collect();
    cluster.pipeline(0, &format!("FLUSHALL\n{}", writes.join("\n")));
    let delayed = cluster.delayed_trainings.replace(Vec::new()).unwrap_or_default();
    assert!(!delayed.is_empty());
    delayed.into_iter().for_each(Training::run);
    cluster.run_for(1500);
    assert_eq!(cluster.dictionaries(), BTreeSet::new());
}

#[test]
fn no_dictionary_outlives_a_missed_flush() {
    let mut cluster = Cluster::healthy(SPEC, 0);
    cluster.write_kind(0..100, 1);
    let before = cluster.dictionaries();
    cluster.pause(2, 15_000);
    cluster.run_for(10_000);
    assert_eq!(cluster.ask(0, "FLUSHALL"), Reply::OK);
    cluster.write_kind(0..100, 2);
    cluster.run_for(5000);
    cluster.wait_until_healthy();
    // These suit the former dictionary, but would train another one.
    (100..120).for_each(|key| _ = cluster.ask(0, &format!("SET key:{key} new{}", text(1))));
    cluster.run_for(1500);
    assert!(!before.is_empty() && cluster.dictionaries().is_disjoint(&before));
}

//! `refused.yaml` has an invalid CacheCluster for every validation rule, and every error message says how to fix it.
//!
//! Whether a real API server refuses them is tested end to end.

use mizuya_operator::crd::{NOT_A_DURATION, NOT_A_SIZE, validation_rules::RULES};
use serde::Deserialize;

#[derive(Debug, Deserialize)]
struct Refused {
    name: String,
    refused: String,
}

fn table() -> Vec<Refused> {
    serde_yaml_ng::from_str(include_str!("refused.yaml")).unwrap()
}

#[test]
fn every_rule_has_a_cluster_that_violates_it() {
    let table = table();
    for rule in RULES {
        assert!(
            table.iter().any(|case| rule.message.contains(&case.refused)),
            "nothing in refused.yaml violates: {}",
            rule.message
        );
    }
}

#[test]
fn every_error_comes_from_a_rule_or_from_the_schema() {
    let of_the_schema = ["supported values", "must be of type integer", "should match", NOT_A_DURATION, NOT_A_SIZE];
    for case in table() {
        let from_rule = RULES.iter().any(|rule| rule.message.contains(&case.refused));
        let from_schema = of_the_schema.iter().any(|text| case.refused.contains(text));
        assert!(from_rule || from_schema, "{}: no rule has the message '{}'", case.name, case.refused);
    }
}

#[test]
fn every_message_says_how_to_fix_the_spec() {
    let words = [
        "must be",
        "set ",
        "leave it out",
        "leave them out",
        "leave maxMemory out",
        "delete",
        "use ",
        "shorten",
        "lower",
        "raise",
    ];
    for rule in RULES {
        assert!(words.iter().any(|word| rule.message.contains(word)), "no fix in: {}", rule.message);
    }
}

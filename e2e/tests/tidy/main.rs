//! Rules about the structure of the source tree. Each rule is a function on text. It has its own test, which proves
//! that it finds what it forbids, and is then applied to every file.

// Everything here is a test, so a failed unwrap is a failed test.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod crate_graph;
mod declared;
mod documents;
mod import_circles;
mod modules;
mod outside_world;
mod paths;
mod rules;
mod sizes;
mod tree;

use tree::Source;

/// Fails with everything that a rule has found.
fn require_none(rule: &str, faults: &[String]) {
    assert!(faults.is_empty(), "{rule}:\n{}", faults.join("\n"));
}

/// Applies a rule to the chosen files.
fn faults_in(sources: &[Source], chosen: impl Fn(&str) -> bool, rule: impl Fn(&Source) -> Vec<String>) -> Vec<String> {
    let chosen = sources.iter().filter(|source| chosen(&source.path));
    chosen.flat_map(|source| rule(source).into_iter().map(|fault| format!("{}: {fault}", source.path))).collect()
}

/// Like `is_logic`, but without unit tests, which need threads to test concurrent access.
fn is_shipped_logic(path: &str) -> bool {
    is_logic(path) && !path.contains("/tests/") && !path.ends_with("/tests.rs")
}

/// Whether a file belongs to code that must do no IO: whole crates of the node, and a folder of the operator.
fn is_logic(path: &str) -> bool {
    ["node/store/src/", "node/cluster/src/", "node/session/src/", "operator/controller/src/logic/"]
        .iter()
        .any(|folder| path.starts_with(folder))
}

#[test]
fn logic_does_no_io() {
    let sources = tree::sources();
    assert!(
        sources.iter().filter(|source| is_logic(&source.path)).count() > 50,
        "little of it was found: has it moved?"
    );
    require_none(
        "this code takes time, random numbers and observations as arguments, and does no IO",
        &faults_in(&sources, is_shipped_logic, |source| outside_world::forbidden_paths(&source.text)),
    );
}

#[test]
fn every_file_is_declared() {
    require_none(
        "a file that no `mod` declares is never compiled",
        &declared::orphans(&tree::sources(), &tree::manifests()),
    );
}

#[test]
fn modules_do_not_import_each_other_in_a_circle() {
    require_none("import circles", &import_circles::circles(&tree::sources(), &tree::manifests()));
}

#[test]
fn functions_and_mains_are_short() {
    let sources = tree::sources();
    require_none(
        "functions have at most 100 lines",
        &faults_in(&sources, |_| true, |source| sizes::long_functions(&source.text)),
    );
    let is_main = |path: &str| path.ends_with("src/main.rs");
    require_none(
        "main.rs has less than 50 lines",
        &faults_in(&sources, is_main, |source| sizes::long_main(&source.text)),
    );
}

#[test]
fn comments_are_no_wider_than_the_code() {
    let sources = [tree::sources(), rules::protos()].concat();
    require_none(
        "comments fit into 120 columns",
        &faults_in(&sources, |_| true, |source| sizes::wide_comments(&source.text)),
    );
}

#[test]
fn packages_have_only_allowed_dependencies() {
    let manifests = tree::manifests();
    assert!(manifests.len() >= 4, "only {} packages were found", manifests.len());
    require_none("dependencies between packages", &crate_graph::faults(&manifests));
}

#[test]
fn every_cited_rule_is_defined() {
    let defined = rules::defined();
    let sources = [tree::sources(), rules::protos()].concat();
    require_none(
        "a rule that comments cite has a heading in docs/internals, such as `### W2: ...`",
        &faults_in(&sources, |_| true, |source| rules::undefined(&source.text, &defined)),
    );
}

#[test]
fn documents_refer_to_what_exists() {
    let documents = tree::documents();
    let sources = tree::sources();
    let exists = |path: &std::path::Path| mizuya_e2e::source_tree().join(path).exists();
    let links = faults_in(&documents, |_| true, |document| documents::broken_links(document, &documents, exists));
    require_none("links in documents", &links);
    let features = |path: &str| path == documents::FEATURES;
    let makefile = std::fs::read_to_string(mizuya_e2e::source_tree().join("Makefile")).unwrap();
    let unknown = |document: &Source| documents::unknown_tests(&document.text, &sources, &makefile);
    let tests = faults_in(&documents, features, unknown);
    require_none("each feature names a test", &tests);
}

//! Every file belongs to a crate. A file that no `mod` item declares is silently never compiled.

use super::modules;
use super::tree::Source;
use std::collections::BTreeSet;

/// The files that belong to no crate.
pub fn orphans(sources: &[Source], manifests: &[Source]) -> Vec<String> {
    let crates = modules::crates(sources, manifests);
    let declared: BTreeSet<&str> =
        crates.iter().flat_map(|found| found.modules.values()).map(|module| module.file.as_str()).collect();
    let orphans = sources.iter().filter(|source| !declared.contains(source.path.as_str()));
    orphans.map(|source| format!("{} is declared nowhere", source.path)).collect()
}

#[test]
fn files_without_a_declaration_are_found() {
    let sources = [
        Source::new("a/src/lib.rs", "mod one; mod two;"),
        Source::new("a/src/one.rs", "mod inner;"),
        Source::new("a/src/one/inner.rs", ""),
        Source::new("a/src/two/mod.rs", "mod deep { mod down; }"),
        Source::new("a/src/two/deep/down.rs", ""),
        Source::new("a/src/bin/tool.rs", ""),
        Source::new("a/tests/all/main.rs", "mod part;"),
        Source::new("a/tests/all/part.rs", ""),
        Source::new("a/simulation/start.rs", "#[path = \"elsewhere/x.rs\"] mod x;"),
        Source::new("a/simulation/elsewhere/x.rs", ""),
        Source::new("a/src/forgotten.rs", ""),
        Source::new("a/src/one/forgotten.rs", ""),
    ];
    let manifests = [Source::new("a/Cargo.toml", "[[test]]\npath = \"simulation/start.rs\"\n")];
    let orphans = orphans(&sources, &manifests);
    assert_eq!(orphans, ["a/src/forgotten.rs is declared nowhere", "a/src/one/forgotten.rs is declared nowhere"]);
}

//! Documents link to files and headings that exist, and the list of features names tests that exist.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use super::tree::Source;

/// The table that names a test for each feature.
pub const FEATURES: &str = "docs/internals/features.md";

/// Relative links to a file or heading that is not there.
pub fn broken_links(document: &Source, documents: &[Source], exists: impl Fn(&Path) -> bool) -> Vec<String> {
    let folder = Path::new(&document.path).parent().unwrap();
    let mut broken = Vec::new();
    for link in links(&document.text) {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { PathBuf::from(&document.path) } else { normalized(&folder.join(file)) };
        let headings =
            documents.iter().find(|other| Path::new(&other.path) == target).map(|other| anchors(&other.text));
        let heading_exists = heading.is_empty() || headings.is_some_and(|anchors| anchors.contains(heading));
        if !exists(&target) || !heading_exists {
            broken.push(format!("the link to {link} is broken"));
        }
    }
    broken
}

/// Faults in the first table: rows that name no test, and tests or `make` targets that don't exist.
pub fn unknown_tests(document: &str, sources: &[Source], makefile: &str) -> Vec<String> {
    let table = document.lines().skip_while(|line| !line.starts_with("|---")).skip(1);
    let exists = |name: &str| match name.split(' ').collect::<Vec<_>>()[..] {
        ["make", target, ..] => makefile.contains(&format!("\n{target}:")),
        _ => sources.iter().any(|source| source.text.contains(&format!("fn {name}("))),
    };
    let mut faults = Vec::new();
    for row in table.take_while(|line| line.starts_with('|')) {
        let last_cell = row.trim_end_matches('|').rsplit('|').next().unwrap_or_default();
        let names: Vec<&str> = last_cell.split('`').skip(1).step_by(2).collect();
        if names.is_empty() {
            faults.push(format!("no test is named in {row}"));
        }
        faults.extend(names.into_iter().filter(|name| !exists(name)).map(|name| format!("there is no test {name}")));
    }
    faults
}

/// Targets of `[text](target)`, without those on other hosts.
fn links(markdown: &str) -> impl Iterator<Item = &str> {
    let targets = markdown.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    targets.filter(|target| !target.contains("://"))
}

/// Names that GitHub gives to the headings of a document.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let titles = markdown.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |letter: &char| letter.is_alphanumeric() || matches!(letter, '-' | '_' | ' ');
    titles.map(|title| title.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")).collect()
}

/// Resolves `..` lexically, because the file system would resolve it through symbolic links.
fn normalized(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in path.components() {
        match component {
            Component::ParentDir => drop(normalized.pop()),
            Component::CurDir => {}
            other => normalized.push(other),
        }
    }
    normalized
}

#[test]
fn it_finds_links_to_missing_files_and_headings() {
    let source = |path: &str, text: &str| Source::new(path, text);
    let guide =
        source("docs/guide.md", "# Guide\n## Why `a` waits?\n[up](../README.md) [here](#why-a-waits) [gone](old.md)");
    let readme =
        source("README.md", "[guide](docs/guide.md#why-a-waits) [lost](docs/guide.md#how) [site](https://a.b/c.md)");
    let documents = [guide, readme];
    let broken = |at: usize| {
        broken_links(&documents[at], &documents, |path| documents.iter().any(|other| Path::new(&other.path) == path))
    };
    assert_eq!(broken(0), ["the link to old.md is broken"]);
    assert_eq!(broken(1), ["the link to docs/guide.md#how is broken"]);
}

#[test]
fn it_finds_a_feature_whose_test_is_gone() {
    let sources = [Source::new("a.rs", "fn it_works() {}")];
    let table = "| feature | test |\n|---|---|\n| `a` works | `it_works`, `make fuzz ONLY=a` |\n\
        | b works (`make fuzz`) | `b_works`, `make b` |\n| c works | |\n";
    let faults = ["there is no test b_works", "there is no test make b", "no test is named in | c works | |"];
    assert_eq!(unknown_tests(table, &sources, "\nfuzz: build\n"), faults);
}

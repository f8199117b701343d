//! Comments cite the rules of the protocol and the operator by number. Each number has a heading in `docs/internals`,
//! such as `### W2: When a write is acknowledged`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::tree::Source;

/// Where rules are defined: those of the operator, and those of the protocol.
const DOCUMENTS: [&str; 2] = ["docs/internals", "docs/internals/rules"];
/// Protobuf files cite them too.
const PROTOS: &str = "node/wire/proto";

/// A group's letter and a number in it.
pub type Rule = (char, u8);

/// Every rule that has a heading.
pub fn defined() -> BTreeSet<Rule> {
    let documents = DOCUMENTS.map(|folder| files_in(folder, "md")).concat();
    documents.iter().flat_map(|document| headings(&document.text)).collect()
}

/// The protobuf files, which are not among [`super::tree::sources`].
pub fn protos() -> Vec<Source> {
    files_in(PROTOS, "proto")
}

/// Cited rules without a heading.
pub fn undefined(text: &str, defined: &BTreeSet<Rule>) -> Vec<String> {
    let cited: BTreeSet<Rule> = cited(text).into_iter().collect();
    cited.difference(defined).map(|(group, number)| format!("{group}{number} has no heading")).collect()
}

fn files_in(folder: &str, extension: &str) -> Vec<Source> {
    let folder = mizuya_e2e::source_tree().join(folder);
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let wanted = paths.filter(|path| path.extension().is_some_and(|found| found == extension));
    wanted.map(|path| Source { text: fs::read_to_string(&path).unwrap(), path: name(&path) }).collect()
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

fn headings(markdown: &str) -> impl Iterator<Item = Rule> {
    let titles = markdown.lines().filter_map(|line| line.strip_prefix("### "));
    titles.filter_map(|title| rule(title.split_once(": ")?.0))
}

/// The rules in lists that follow the word "rule" or "rules". A list may go on in the next line of a comment.
fn cited(text: &str) -> Vec<Rule> {
    let mut found = Vec::new();
    for comment in comments(text) {
        let mut words = comment.split_whitespace().peekable();
        while let Some(word) = words.next() {
            if !matches!(word.trim_matches(|c: char| !c.is_alphabetic()), "rule" | "rules" | "Rule" | "Rules") {
                continue;
            }
            let mut range_from = None;
            while let Some(word) = words.peek() {
                match (*word, rule(word)) {
                    ("and" | "or", _) => {}
                    ("to", _) => range_from = found.last().copied(),
                    (_, Some((group, number))) => {
                        let first = range_from.take().filter(|(same, _)| *same == group).map_or(number, |(_, n)| n + 1);
                        found.extend((first..=number).map(|number| (group, number)));
                    }
                    _ => break,
                }
                words.next();
            }
        }
    }
    found
}

/// Lines of comment that follow each other, as one text.
fn comments(text: &str) -> Vec<String> {
    let mut comments = vec![String::new()];
    for line in text.lines() {
        match (line.trim_start().strip_prefix("//"), comments.last_mut()) {
            (Some(words), Some(comment)) => {
                comment.push(' ');
                comment.push_str(words.trim_start_matches(['/', '!']));
            }
            _ => comments.push(String::new()),
        }
    }
    comments
}

/// `(W2),` and `W2's` are W2.
fn rule(word: &str) -> Option<Rule> {
    let word = word.trim_start_matches(|c: char| !c.is_alphanumeric());
    let group = word.chars().next().filter(char::is_ascii_uppercase)?;
    let number = word[1..].split(|c: char| !c.is_alphanumeric()).next()?;
    Some((group, number.parse().ok()?))
}

#[test]
fn it_finds_cited_rules_in_lists_and_ranges() {
    for (comment, expected) in [
        ("// It waits (rule W2).", vec![('W', 2)]),
        ("// Rule W2's limit; T9 is none of its own.", vec![('W', 2)]),
        ("//! Lists (rules T3, W2 and Q1 to Q3) go on.", vec![('T', 3), ('W', 2), ('Q', 1), ('Q', 2), ('Q', 3)]),
        (
            "    /// A list goes on (rules T2,\n    /// W7), and so does a text (rule\n    /// C4).",
            vec![('T', 2), ('W', 7), ('C', 4)],
        ),
        ("// As a rule 3 of them; requirement A12.", vec![]),
        ("let rule = W2; // rule\nlet next = T3;", vec![]),
    ] {
        assert_eq!(cited(comment), expected, "{comment}");
    }
}

#[test]
fn it_finds_a_rule_without_a_heading() {
    let markdown =
        "# T: topology\n### T1: Two rounds\ntext about W2: it is not defined here\n### T2: In force\n### Terms\n";
    let defined: BTreeSet<Rule> = headings(markdown).collect();
    assert_eq!(defined, BTreeSet::from([('T', 1), ('T', 2)]));
    assert_eq!(undefined("// See rules T1 to T3 and W2.", &defined), ["T3 has no heading", "W2 has no heading"]);
}

//! Documents, comments, strings and names use the field's standard terms, as listed in `docs/glossary.md`.

/// This file has to spell out the words that it refuses.
pub const THIS_FILE: &str = "e2e/tests/tidy/private_words.rs";

/// Each refused word or phrase in lower case, with the term to use instead.
const REFUSED: &[(&str, &str)] = &[
    ("99 of 100", "p99"),
    ("anew", "again, restart or rebuild"),
    ("back pressure", "backpressure"),
    ("back-pressure", "backpressure"),
    ("built from nothing", "full sync"),
    ("detour", "relay"),
    ("detours", "relays"),
    ("outlook", "requeue policy"),
    ("patience", "timeout or deadline"),
    ("reads found nothing", "misses"),
    ("rival", "competing, or cluster merge"),
    ("short of copies", "under-replicated"),
    ("single flight", "single-flight"),
    ("the old one stays", "keeps the previous value"),
    ("the pod that reads changes", "the invalidation pod"),
    ("usual time", "latency estimate"),
    ("was ended", "was aborted, or timed out"),
];

/// Finds refused words, ignoring case, also in `snake_case` names. A phrase may continue on the next line of a comment
/// or string.
pub fn refused(text: &str) -> Vec<String> {
    let words = text.split_whitespace().filter(|word| !matches!(*word, "//" | "///" | "//!" | "\\"));
    let text = words.collect::<Vec<_>>().join(" ").replace('_', " ").to_lowercase();
    let found = REFUSED.iter().filter(|(phrase, _)| contains_whole_words(&text, phrase));
    found.map(|(phrase, term)| format!("instead of '{phrase}', write: {term}")).collect()
}

fn contains_whole_words(text: &str, phrase: &str) -> bool {
    let is_in_word = char::is_alphanumeric;
    text.match_indices(phrase)
        .any(|(start, _)| !text[..start].ends_with(is_in_word) && !text[start + phrase.len()..].starts_with(is_in_word))
}

#[test]
fn it_finds_whole_words_and_phrases_across_lines() {
    assert_eq!(refused("// Detour: one more hop."), ["instead of 'detour', write: relay"]);
    assert_eq!(refused("/// Slower than 99 of\n/// 100 reads."), ["instead of '99 of 100', write: p99"]);
    assert_eq!(refused("status.short_of_copies"), ["instead of 'short of copies', write: under-replicated"]);
    assert_eq!(refused("The arrival of 99 of 1000 keys."), Vec::<String>::new());
}

//! Kubernetes limits what the reason and the message of a condition or event may contain.

/// Maximum length of a message. Kubernetes would accept 32,768 characters in a condition, which is too long to read.
const MAX_MESSAGE: usize = 1_000;
const MAX_REASON: usize = 100;

/// Turns a code from a node into a valid reason: letters and digits that begin with a letter.
pub(super) fn reason(code: &str) -> String {
    let reason: String = code.chars().filter(char::is_ascii_alphanumeric).take(MAX_REASON).collect();
    if reason.starts_with(|c: char| c.is_ascii_alphabetic()) { reason } else { format!("Problem{reason}") }
}

/// Truncates a message to `MAX_MESSAGE` characters.
pub(super) fn message(text: &str) -> String {
    if text.chars().count() <= MAX_MESSAGE {
        return text.to_owned();
    }
    let start: String = text.chars().take(MAX_MESSAGE - 1).collect();
    format!("{start}…")
}

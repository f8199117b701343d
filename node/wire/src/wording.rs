//! Helpers for human-readable messages.

/// A number with its noun, such as `1 pod` and `3 pods`.
pub fn counted(number: impl Into<u64>, noun: &str) -> String {
    match (number.into(), noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u']))) {
        (1, _) => format!("1 {noun}"),
        (number, Some(stem)) => format!("{number} {stem}ies"),
        (number, None) => format!("{number} {noun}s"),
    }
}

/// Formats a ratio as a percentage with two significant digits, such as `18 %` or `0.25 %`.
pub fn percent(share: f64) -> String {
    let percent = 100.0 * share;
    let decimals = match percent {
        9.95.. => 0,
        0.995.. => 1,
        _ => 2,
    };
    format!("{percent:.decimals$} %")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_thing_is_singular() {
        let texts = [counted(0_u64, "pod"), counted(1_u64, "pod"), counted(2_u64, "pod"), counted(2_u64, "copy")];
        assert_eq!(texts, ["0 pods", "1 pod", "2 pods", "2 copies"]);
        assert_eq!(counted(2_u64, "key"), "2 keys");
    }
}

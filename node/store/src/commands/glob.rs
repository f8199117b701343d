//! Redis' glob patterns: `*`, `?`, `[a-z]`, `[^a-z]`, and `\` to escape the next byte.
//!
//! When a byte doesn't match, only the latest `*` takes one byte more and matching continues behind it. Earlier stars
//! never need to change, so no pattern takes exponential time.

use crate::resp::Reply;

/// A scan returns its cursor after this many steps: a few milliseconds.
const STEPS_PER_SCAN: usize = 2_000_000;
/// A command fails after this many steps, because one text can take `pattern.len() * text.len()` of them.
const MAX_STEPS: usize = 30_000_000;

/// Whether a pattern matches a whole text. False if that takes too many steps to find out.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    Matcher::new(pattern).matches(text)
}

/// Matches one pattern against the texts of one command, with a limit on the work for all of them together.
pub struct Matcher<'a> {
    pattern: &'a [u8],
    /// Bytes of the pattern that were compared so far.
    steps: usize,
    max_steps: usize,
}

impl<'a> Matcher<'a> {
    pub fn new(pattern: &'a [u8]) -> Self {
        Self::with_limit(pattern, MAX_STEPS)
    }

    pub fn with_limit(pattern: &'a [u8], max_steps: usize) -> Self {
        Self { pattern, steps: 0, max_steps }
    }

    /// Whether the pattern matches the whole text. Meaningless once [`Self::work`] fails.
    pub fn matches(&mut self, text: &[u8]) -> bool {
        let pattern = self.pattern;
        let mut p = 0;
        let mut t = 0;
        // The position of the latest star, and where the text behind it was last tried.
        let mut star: Option<(usize, usize)> = None;
        while self.steps <= self.max_steps {
            self.steps += 1;
            if pattern.get(p) == Some(&b'*') {
                star = Some((p, t));
                p += 1;
                if p == pattern.len() {
                    return true;
                }
                continue;
            }
            let Some(byte) = text.get(t) else { return p == pattern.len() };
            let (length, is_match) = match_byte(&pattern[p..], *byte);
            self.steps += length;
            if is_match {
                p += length;
                t += 1;
                continue;
            }
            let Some((at, tried)) = star else { return false };
            star = Some((at, tried + 1));
            p = at + 1;
            t = tried + 1;
        }
        false
    }

    /// Whether a scan has used up the matching steps of one request, and should return its cursor.
    pub fn has_done_enough(&self) -> bool {
        self.steps > STEPS_PER_SCAN
    }

    /// About how many nanoseconds all matches took.
    ///
    /// # Errors
    /// The reply for the client, if matching exceeded the step limit.
    pub fn work(&self) -> Result<usize, Reply> {
        if self.steps > self.max_steps {
            return Err(Reply::error(
                "ERR the pattern takes too long to match; use a shorter one, with fewer wildcards",
            ));
        }
        Ok(self.steps)
    }
}

/// The length of the pattern's first element, and whether it matches the byte.
fn match_byte(pattern: &[u8], byte: u8) -> (usize, bool) {
    match pattern {
        [] => (0, false),
        [b'?', ..] => (1, true),
        [b'[', class @ ..] => {
            let (length, is_match) = match_class(class, byte);
            (length + 1, is_match)
        }
        [b'\\', escaped, ..] => (2, *escaped == byte),
        [literal, ..] => (1, *literal == byte),
    }
}

/// The length of a class such as `a-z]`, and whether the byte is in it. A class without `]` ends with the pattern.
fn match_class(class: &[u8], byte: u8) -> (usize, bool) {
    let negated = class.first() == Some(&b'^');
    let mut at = usize::from(negated);
    let mut found = false;
    loop {
        match &class[at..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', escaped, ..] => {
                found |= *escaped == byte;
                at += 2;
            }
            [low, b'-', high, ..] => {
                found |= (*low.min(high)..=*low.max(high)).contains(&byte);
                at += 3;
            }
            [literal, ..] => {
                found |= *literal == byte;
                at += 1;
            }
        }
    }
    (at, found != negated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let table = [
            ("*", "", true),
            ("", "", true),
            ("", "a", false),
            ("a*c", "abbc", true),
            ("a*c", "abbd", false),
            ("*a*b*", "xxaxxbxx", true),
            ("*ab", "aab", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hello", false),
            ("h[^e]llo", "hallo", true),
            ("[a-c]", "b", true),
            ("[c-a]", "b", true),
            ("[a-c]", "d", false),
            (r"[\]]", "]", true),
            (r"\*", "*", true),
            (r"\*", "a", false),
            (r"a\", r"a\", true),
            ("[ab", "b", true),
            ("user:*", "user:1", true),
            ("a**", "a", true),
        ];
        for (pattern, text, expected) in table {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_take_no_exponential_time() {
        assert!(!matches(format!("{}b", "a*".repeat(200)).as_bytes(), &[b'a'; 5000]));
    }
}
